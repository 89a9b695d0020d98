//! Cursor-based pagination of lists.

use std::fmt::Display;
use std::str::FromStr;

use novacron_api::page_token::{decode, encode};
use novacron_api::{Page, ProblemCode};

use super::extract::QueryParams;
use super::problem::ApiError;

/// The cursor and size of a requested page.
#[derive(Debug)]
pub(crate) struct PageRequest<I> {
    /// Id of the last item of the previous page.
    pub(crate) after: Option<I>,
    limit: usize,
    list: String,
}

impl<I: FromStr + Display> PageRequest<I> {
    /// Consumes the `limit` and `page_token` query parameters. `list` identifies the listed
    /// resources and their filters; a page token is valid only for the same `list`.
    pub(crate) fn take(params: &mut QueryParams, list: String) -> Result<Self, ApiError> {
        let limit = params.limit()?;
        let after = match params.text("page_token")? {
            Some(token) => Some(decode(&list, &token).ok_or_else(invalid_token)?),
            None => None,
        };
        Ok(Self { after, limit, list })
    }

    /// Builds one page of a list response. `items` must start after the last item of the previous
    /// page ([`Self::after`]).
    pub(crate) fn collect<'a, T: 'a, V>(
        &self,
        items: impl Iterator<Item = &'a T>,
        id: impl Fn(&T) -> I,
        view: impl Fn(&T) -> V,
    ) -> Page<V> {
        let mut items = items.peekable();
        let mut page = Page::single(Vec::new());
        while let Some(item) = items.next() {
            page.items.push(view(item));
            if page.items.len() >= self.limit {
                let more = items.peek().is_some();
                page.next_page_token = more.then(|| encode(&self.list, &id(item).to_string()));
                break;
            }
        }
        page
    }

    /// Like [`Self::collect`], for `items` that are already views, each with its id.
    pub(crate) fn collect_views<V>(&self, mut items: impl Iterator<Item = (I, V)>) -> Page<V> {
        let (ids, views): (Vec<I>, Vec<V>) = items.by_ref().take(self.limit).unzip();
        let last = ids.last().filter(|_| ids.len() == self.limit && items.next().is_some());
        Page { items: views, next_page_token: last.map(|id| encode(&self.list, &id.to_string())) }
    }
}

fn invalid_token() -> ApiError {
    let detail = "the page token was issued for a different list or different filters";
    ApiError::new(ProblemCode::InvalidPageToken, detail)
        .on("?page_token", "does not belong to this list query")
        .hint("restart the listing without page_token")
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::MemberId;

    fn request(query: &str, list: &str) -> Result<PageRequest<MemberId>, ApiError> {
        PageRequest::take(&mut QueryParams::parse(query).unwrap(), list.to_owned())
    }

    #[test]
    fn pages_follow_one_another_without_gap_or_repeat() {
        let all: Vec<MemberId> = (1..=7).map(MemberId).collect();
        let (mut seen, mut token) = (Vec::new(), None::<String>);
        loop {
            let query = match &token {
                Some(token) => format!("limit=3&page_token={token}"),
                None => "limit=3".to_owned(),
            };
            let request = request(&query, "members").unwrap();
            let rest = all.iter().filter(|id| request.after.is_none_or(|after| **id > after));
            let page = request.collect(rest, |id| *id, |id| *id);
            seen.extend(page.items);
            token = page.next_page_token;
            if token.is_none() {
                break;
            }
        }
        assert_eq!(seen, all);
    }

    #[test]
    fn full_last_page_has_no_next_token() {
        let all: Vec<MemberId> = (1..=3).map(MemberId).collect();
        let page = request("limit=3", "members").unwrap().collect(all.iter(), |id| *id, |id| *id);
        assert_eq!((page.items.len(), page.next_page_token), (3, None));
    }

    #[test]
    fn invalid_tokens_and_limits_are_rejected() {
        let token = encode("members", "3");
        assert!(request(&format!("page_token={token}"), "members").is_ok());
        for query in [
            format!("page_token={token}x"),
            format!("page_token={}", &token[1..]),
            "page_token=".to_owned(),
            "limit=0".to_owned(),
            "limit=1001".to_owned(),
            "limit=-1".to_owned(),
            "limit=ten".to_owned(),
        ] {
            let error = request(&query, "members").unwrap_err();
            assert_eq!(error.problem.status, 400, "{query}");
            assert_eq!(error.problem.errors.len(), 1, "{query}");
        }
        assert!(request(&format!("page_token={token}"), "members?role=voter").is_err());
    }
}
