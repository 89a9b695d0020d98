//! The handler that reads a host's journal.

use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::journal::{JOURNAL_LINES_MAX, JournalPage, JournalQuery, PRIORITIES};

use crate::api::find;
use crate::api::http::extract::bad_param;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;

/// Read a host's systemd journal.
///
/// The access is recorded in the audit log.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/logs", operation_id = "logs",
    params(
        ("unit" = Option<String>, Query, description = "Only this systemd unit, or `kernel`"),
        ("priority" = Option<String>, Query, description = "Only entries that are at least this severe, such as `warning`"),
        ("boot" = Option<u16>, Query, description = "Only the boot that is so many boots ago; 0 is the current one"),
        ("after" = Option<String>, Query, description = "The first entries after this cursor, instead of the latest"),
        ("lines" = Option<u32>, Query, description = "Number of entries, 1 to 500; the default is 100"),
    ),
    responses((status = 200, description = "The entries", body = JournalPage)))]
pub(crate) async fn read(mut ctx: RequestContext) -> ApiResult {
    let priority = ctx.params.choice("priority", &PRIORITIES)?.unwrap_or("debug");
    let query = JournalQuery {
        unit: ctx.params.text("unit")?,
        priority: PRIORITIES.iter().take_while(|name| **name != priority).count() as u8,
        boot: ctx.params.one("boot")?,
        after: ctx.params.text("after")?,
        lines: ctx.params.one("lines")?.unwrap_or(100),
    };
    if !(1..=JOURNAL_LINES_MAX).contains(&query.lines) {
        return Err(bad_param("lines", format!("must be 1 to {JOURNAL_LINES_MAX}")));
    }
    for (name, text) in [("unit", &query.unit), ("after", &query.after)] {
        if text.as_ref().is_some_and(|it| it.len() > TEXT_LEN_MAX || it.contains(char::is_control))
        {
            return Err(bad_param(name, "must be one short line"));
        }
    }
    let read = ctx.read().await?;
    let host = find::host(&read.state, &ctx.target)?;
    // A long response must not delay the commands on a slow uplink.
    let request = CallRequest::Journal(Box::new(query));
    match ctx.api.peers.call(Peer::Host(host.meta.id), TrafficClass::Console, &request).await?.0 {
        CallResponse::Journal(page) => Ok(ApiResponse::ok(&page).read_from(&read)),
        other => Err(unexpected_response(&other)),
    }
}
