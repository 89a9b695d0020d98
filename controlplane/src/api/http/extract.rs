//! Validating extractors for query parameters, preconditions and JSON bodies.
//!
//! An unknown parameter or field is never ignored: the error names it.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri, header};
use bytes::Bytes;
use novacron_api::ProblemCode;
use novacron_protocol::limits::{PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX};
use novacron_protocol::{Bounded, LogIndex};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

use super::problem::{ApiError, check_fields};
use crate::cluster::Consistency;

/// A request's query parameters. Accessors consume them, and [`QueryParams::finish`] rejects any
/// that remain.
#[derive(Debug, Clone)]
pub(crate) struct QueryParams {
    pairs: Vec<(String, String)>,
}

/// Maximum number of query parameters. Allows one `label` parameter for each label an object can
/// have.
const PARAMS_MAX: usize = 64;

impl QueryParams {
    /// Parses a query string without the leading `?`.
    pub(crate) fn parse(query: &str) -> Result<Self, ApiError> {
        let uri = Uri::builder().path_and_query(format!("/?{query}")).build();
        uri.map_or_else(|error| Err(bad_query(error)), |uri| Self::of(&uri))
    }

    pub(crate) fn of(uri: &Uri) -> Result<Self, ApiError> {
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(bad_query)?;
        match pairs.len() > PARAMS_MAX {
            true => Err(bad_query(format!("more than {PARAMS_MAX} parameters"))),
            false => Ok(Self { pairs }),
        }
    }

    /// Removes and returns all values of a repeatable query parameter.
    pub(crate) fn all(&mut self, name: &str) -> Vec<String> {
        let taken = self.pairs.extract_if(.., |(key, _)| key == name);
        taken.map(|(_, value)| value).collect()
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, ApiError> {
        let mut values = self.all(name);
        match values.len() {
            0 | 1 => Ok(values.pop()),
            _ => Err(bad_param(name, "given more than once")),
        }
    }

    pub(crate) fn one<T: FromStr<Err: Display>>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, ApiError> {
        let value = self.text(name)?;
        value.map(|value| value.parse().map_err(|error| bad_param(name, error))).transpose()
    }

    /// Like [`Self::one`], but leaves the parameter in place.
    pub(crate) fn peek<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, ApiError> {
        match self.pairs.iter().any(|(key, _)| key == name) {
            true => self.clone().one(name),
            false => Ok(None),
        }
    }

    pub(crate) fn number(
        &mut self,
        name: &str,
        range: RangeInclusive<u64>,
    ) -> Result<Option<u64>, ApiError> {
        let Some(value) = self.text(name)? else { return Ok(None) };
        match value.parse() {
            Ok(number) if range.contains(&number) => Ok(Some(number)),
            _ => {
                let message = format!("must be a number from {} to {}", range.start(), range.end());
                Err(bad_param(name, message))
            }
        }
    }

    /// Removes and parses a query parameter whose value must be the name of one of `choices`.
    pub(crate) fn choice<T: Copy + Display>(
        &mut self,
        name: &str,
        choices: &[T],
    ) -> Result<Option<T>, ApiError> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let names: Vec<String> = choices.iter().map(T::to_string).collect();
        let found = names.iter().position(|name| *name == text).map(|at| Some(choices[at]));
        found.ok_or_else(|| bad_param(name, format!("must be one of {}", names.join(", "))))
    }

    /// Removes and parses the `limit` query parameter, the maximum number of items in the response.
    pub(crate) fn limit(&mut self) -> Result<usize, ApiError> {
        let limit = self.number("limit", 1..=u64::from(PAGE_LIMIT_MAX))?;
        let limit = limit.unwrap_or(u64::from(PAGE_LIMIT_DEFAULT));
        Ok(usize::try_from(limit).unwrap_or(usize::MAX))
    }

    pub(crate) fn consistency(&mut self) -> Result<Consistency, ApiError> {
        match self.text("consistency")?.as_deref() {
            None | Some("linearizable") => Ok(Consistency::Linearizable),
            Some("leader") => Ok(Consistency::Leader),
            Some("stale") => Ok(Consistency::Stale),
            Some(_) => Err(bad_param("consistency", "must be linearizable, leader or stale")),
        }
    }

    /// Removes and parses a boolean query parameter, which defaults to false.
    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, ApiError> {
        match self.text(name)?.as_deref() {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(bad_param(name, "must be true or false")),
        }
    }

    /// Rejects any parameter that the handler did not consume.
    pub(crate) fn finish(&self) -> Result<(), ApiError> {
        let Some((name, _)) = self.pairs.first() else { return Ok(()) };
        if name == "cluster" {
            return Err(bad_param(name, "this request cannot go to a peer")
                .hint("log in to that cluster, and send the request there"));
        }
        Err(bad_param(&truncate(name), "unknown parameter"))
    }
}

fn bad_query(error: impl Display) -> ApiError {
    let detail = format!("cannot parse the query string: {error}");
    ApiError::new(ProblemCode::InvalidParameter, detail)
}

/// Builds the error for an invalid query parameter.
pub(crate) fn bad_param(name: &str, message: impl Display) -> ApiError {
    let detail = format!("query parameter {name}: {message}");
    ApiError::new(ProblemCode::InvalidParameter, detail).on(format!("?{name}"), message.to_string())
}

/// Truncates client input for use in an error message.
pub(crate) fn truncate(text: &str) -> String {
    text.chars().take(64).collect()
}

/// Parses the `If-Match` header: one strong ETag, or `None` if the header is absent or `*`.
pub(crate) fn if_match(headers: &HeaderMap) -> Result<Option<LogIndex>, ApiError> {
    let mut values = headers.get_all(header::IF_MATCH).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().unwrap_or_default().trim();
    if text == "*" && values.next().is_none() {
        return Ok(None);
    }
    let tag = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
    let index = tag.and_then(|tag| tag.parse::<LogIndex>().ok());
    match (index, values.next()) {
        (Some(index), None) => Ok(Some(index)),
        _ => Err(bad_header("If-Match", "must be a single strong ETag or *")),
    }
}

/// Checks the bounds of the fields of `value`, which is at `pointer` in the request body.
pub(crate) fn check_bounds(pointer: &str, value: &impl Bounded) -> Result<(), ApiError> {
    check_fields(
        value
            .breaches()
            .into_iter()
            .map(|error| (format!("{pointer}/{}", error.field), error.message)),
    )
}

/// Builds the error for an invalid header.
pub(crate) fn bad_header(name: &str, message: &str) -> ApiError {
    ApiError::new(ProblemCode::InvalidHeader, format!("header {name}: {message}")).on(name, message)
}

/// Extracts JSON from the buffered request body.
#[derive(Debug)]
pub(crate) struct Json<T>(pub(crate) T);

/// Extracts an optional JSON body. An empty body yields `T::default()`.
#[derive(Debug)]
pub(crate) struct OptionalJson<T>(pub(crate) T);

/// The request body, stored in the request's extensions by the middleware.
#[derive(Debug, Clone)]
pub(crate) struct BufferedBody(pub(crate) Bytes);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let body = body_of(parts);
        if !body.is_empty() {
            check_media_type(&parts.headers)?;
        }
        parse_json(&body).map(Self)
    }
}

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequestParts<S> for OptionalJson<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, shared: &S) -> Result<Self, ApiError> {
        if body_of(parts).is_empty() {
            return Ok(Self(T::default()));
        }
        Json::from_request_parts(parts, shared).await.map(|Json(value)| Self(value))
    }
}

fn body_of(parts: &Parts) -> Bytes {
    parts.extensions.get::<BufferedBody>().map(|body| body.0.clone()).unwrap_or_default()
}

fn check_media_type(headers: &HeaderMap) -> Result<(), ApiError> {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = value.unwrap_or_default().split(';').next().unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let failure = ApiError::new(ProblemCode::UnsupportedMediaType, "the body must be JSON");
    Err(failure.hint("set the header Content-Type: application/json"))
}

/// Parses a JSON body. Errors locate the invalid field with a JSON pointer (RFC 6901).
fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    // Reject a top-level JSON array, which serde would otherwise accept as a struct with positional
    // fields.
    if body.trim_ascii_start().starts_with(b"[") {
        let failure = ApiError::new(ProblemCode::InvalidRequest, "the body must be an object");
        return Err(failure.on("", "must be an object"));
    }
    let mut json = serde_json::Deserializer::from_slice(body);
    let parsed = serde_path_to_error::deserialize(&mut json);
    // JSON does not tell 2.0 from 2, and some clients have only floating-point numbers.
    if parsed.as_ref().is_err_and(|error| error.inner().to_string().contains("floating point"))
        && let Ok(mut document) = serde_json::from_slice(body)
        && make_integers(&mut document)
    {
        return parse_json(document.to_string().as_bytes());
    }
    let value = parsed.map_err(|error| {
        let pointer = pointer_of(error.path());
        let nested = nested_unknown_field(body, &pointer, error.inner());
        bad_json(&nested.unwrap_or(pointer), error.inner())
    })?;
    json.end().map_err(|error| bad_json("", &error))?;
    Ok(value)
}

/// Converts the floating-point numbers that are unsigned integers. Returns whether there were any.
fn make_integers(value: &mut Value) -> bool {
    let each = |changed, value| make_integers(value) | changed;
    match value {
        Value::Array(items) => items.iter_mut().fold(false, each),
        Value::Object(fields) => fields.values_mut().fold(false, each),
        _ => {
            let is_integer =
                |number: &f64| number.fract() == 0.0 && (0.0..u64::MAX as f64).contains(number);
            let number = value.as_f64().filter(|_| value.is_f64()).filter(is_integer);
            number.map(|number| *value = Value::from(number as u64)).is_some()
        }
    }
}

/// Finds an unknown field one level below `pointer`. serde's path ends at an internally tagged
/// enum, even if the error is in one of its members.
fn nested_unknown_field(body: &[u8], pointer: &str, error: &serde_json::Error) -> Option<String> {
    let message = error.to_string();
    let (field, _) = message.strip_prefix("unknown field `")?.split_once('`')?;
    let root: serde_json::Value = serde_json::from_slice(body).ok()?;
    let object = root.pointer(pointer)?.as_object()?;
    if !object.contains_key("type") || object.contains_key(field) {
        return None;
    }
    let (key, _) = object.iter().find(|(_, member)| member.get(field).is_some())?;
    Some(format!("{pointer}/{}/{}", escape(key), escape(field)))
}

fn bad_json(pointer: &str, error: &serde_json::Error) -> ApiError {
    let message = truncate_message(&error.to_string());
    if !error.is_data() {
        let failure = ApiError::new(ProblemCode::MalformedJson, format!("not JSON: {message}"));
        return failure.on(pointer, message);
    }
    // Drop the line and column from serde's message. Request bodies are usually machine-generated,
    // so the JSON pointer locates the error better.
    let message = message.rsplit_once(" at line ").map_or(message.as_str(), |(text, _)| text);
    // Make the JSON pointer name the missing or unknown field. The path that serde reports may name
    // only the parent object. In that case, take the field name from serde's error message and
    // append it.
    let named = ["unknown field `", "missing field `"]
        .iter()
        .find_map(|prefix| message.strip_prefix(prefix))
        .and_then(|rest| rest.split_once('`'));
    let pointer = match named {
        Some((field, _)) if !pointer.ends_with(&format!("/{}", escape(field))) => {
            format!("{pointer}/{}", escape(field))
        }
        _ => pointer.to_owned(),
    };
    let location = if pointer.is_empty() { "the body" } else { &pointer };
    let detail = format!("{location}: {message}");
    ApiError::new(ProblemCode::InvalidRequest, detail).on(pointer, message)
}

fn pointer_of(path: &Path) -> String {
    let segment = |segment: &Segment| match segment {
        Segment::Seq { index } => format!("/{index}"),
        Segment::Map { key } => format!("/{}", escape(key)),
        Segment::Enum { variant } => format!("/{}", escape(variant)),
        Segment::Unknown => String::new(),
    };
    path.iter().map(segment).collect()
}

fn escape(key: &str) -> String {
    truncate(key).replace('~', "~0").replace('/', "~1")
}

/// Truncates a serde error message. Such messages quote the client's input, so they can be
/// arbitrarily long.
fn truncate_message(message: &str) -> String {
    const LEN_MAX: usize = 240;
    match message.char_indices().nth(LEN_MAX) {
        Some((end, _)) => format!("{}...", &message[..end]),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_api::vm::CreateVm;
    use novacron_protocol::wire::local::StopVm;
    use proptest::prelude::*;

    fn create(spec: &str, more: &str) -> String {
        format!(r#"{{"name":"web","spec":{spec}{more}}}"#)
    }

    #[test]
    fn body_errors_have_a_json_pointer() {
        let image = "0".repeat(64);
        let spec = |fields: &str| format!(r#"{{"memory":1,"image":"{image}",{fields}}}"#);
        let bodies = [
            String::new(),
            "{".to_owned(),
            "{} x".to_owned(),
            "[]".to_owned(),
            "{}".to_owned(),
            create(&spec(r#""cpus":1"#), r#","nmae":1"#),
            create(&spec(r#""cpus":"many""#), ""),
            create(&spec(r#""cpus":-1"#), ""),
            create(&spec(r#""cpus":1,"dsik":5"#), ""),
            create(&spec(r#""cpus":1,"labels":{"a b":"c"}"#), ""),
            create(&spec(r#""cpus":1,"labels":{"a/b":7}"#), ""),
            create(r#"{"cpus":1}"#, ""),
            create(&spec(r#""cpus":1"#), r#","start":"now""#),
            r#"{"name":"No Name","spec":{}}"#.to_owned(),
        ];
        let table: String = bodies
            .iter()
            .map(|body| {
                let problem = parse_json::<CreateVm>(body.as_bytes()).unwrap_err().problem;
                let error = &problem.errors[0];
                // Strip serde's list of valid fields, so that adding a field does not change this
                // test's expected output.
                let message = error.message.split(", expected one of").next().unwrap();
                format!("{} {} {:?} {}\n", problem.status, problem.code, error.pointer, message)
            })
            .collect();
        insta::assert_snapshot!(table, @r#"
        400 malformed-json "" EOF while parsing a value at line 1 column 0
        400 malformed-json "" EOF while parsing an object at line 1 column 1
        422 invalid-request "/name" missing field `name`
        422 invalid-request "" must be an object
        422 invalid-request "/name" missing field `name`
        422 invalid-request "/nmae" unknown field `nmae`
        422 invalid-request "/spec/cpus" invalid type: string "many", expected u32
        422 invalid-request "/spec/cpus" invalid value: integer `-1`, expected u32
        422 invalid-request "/spec/dsik" unknown field `dsik`
        422 invalid-request "/spec/labels" a label key must have 1 to 63 letters, digits, `-`, `_`, `.` or `/`, not "a b"
        422 invalid-request "/spec/labels/a~1b" invalid type: integer `7`, expected a string
        422 invalid-request "/spec/memory" missing field `memory`
        422 invalid-request "/start" unknown variant `now`, expected `start` or `leave-stopped`
        422 invalid-request "/name" a name may contain only lower-case letters, digits and inner hyphens, not 'N'
        "#);
    }

    #[test]
    fn a_huge_value_is_not_quoted_in_full() {
        let body = format!(r#"{{"mode":"{}"}}"#, "x".repeat(100_000));
        let problem = parse_json::<StopVm>(body.as_bytes()).unwrap_err().problem;
        assert!(problem.detail.len() < 600, "{}", problem.detail.len());
    }

    #[test]
    fn deep_nesting_is_rejected() {
        let body = r#"{"spec":"#.repeat(100_000);
        assert!(parse_json::<serde_json::Value>(body.as_bytes()).is_err());
    }

    #[test]
    fn duplicate_and_unknown_parameters_are_rejected() {
        let mut params = QueryParams::parse("a=1&a=2&limit=5&x=%20y").unwrap();
        assert_eq!(params.text("a").unwrap_err().problem.status, 400);
        assert_eq!(params.number("limit", 1..=9).unwrap(), Some(5));
        assert_eq!(params.text("x").unwrap().as_deref(), Some(" y"));
        params.finish().unwrap();
        let error = QueryParams::parse("b=1").unwrap().finish().unwrap_err();
        assert_eq!(error.problem.errors[0].pointer, "?b");
    }

    #[test]
    fn only_one_strong_etag_is_a_precondition() {
        let parse = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::IF_MATCH, axum::http::HeaderValue::from_static(value));
            }
            if_match(&headers)
        };
        assert_eq!(parse(&[]).unwrap(), None);
        assert_eq!(parse(&["*"]).unwrap(), None);
        assert_eq!(parse(&["\"17\""]).unwrap(), Some(LogIndex(17)));
        for bad in [&["17"] as &[_], &["W/\"17\""], &["\"1\", \"2\""], &["\"1\"", "\"2\""], &[""]] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn hostile_bodies_and_queries_never_panic(body: Vec<u8>, query in "\\PC{0,80}") {
            let _ = parse_json::<CreateVm>(&body);
            if let Ok(mut params) = QueryParams::parse(&query) {
                let _ = params.consistency();
                let _ = params.finish();
            }
        }
    }
}
