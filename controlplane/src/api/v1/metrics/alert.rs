//! Handlers for `/alerts`, `/alert-rules`, `/silences` and `/receivers`.

pub(crate) mod receiver;
pub(crate) mod rule;
pub(crate) mod silence;
mod validate;

use std::cmp::Reverse;

use novacron_api::alert::AlertList;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::metrics::alert::{Alert, AlertView};

use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};

pub(crate) fn group() -> RouteGroup {
    RouteGroup::authenticated("alerts").with(routes![list])
}

/// List the firing alerts.
///
/// Callers without the permission `read alerts` see only the alerts of VMs that they may read, and
/// those of the hosts in their sites.
#[utoipa::path(get, path = "/api/v1/alerts",
    responses((status = 200, description = "The alerts", body = AlertList)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let (state, now) = (&read.state, ctx.api.clock.timestamp());
    let sees_all = ctx.caller.may(state, Verb::Read, AccessKind::Alerts, None);
    let sees_vm = |alert: &Alert| {
        let vm = state.alert_vm(&alert.labels);
        vm.is_some_and(|vm| {
            ctx.caller.may(state, Verb::Read, AccessKind::Vms, Some(&vm.meta.project))
        })
    };
    let sees_by_site =
        |alert: &Alert| state.shows_alert_by_site(&ctx.caller.principal, &alert.labels);
    let mut items: Vec<AlertView> = state
        .alerts()
        .filter(|it| sees_all || sees_vm(&it.alert) || sees_by_site(&it.alert))
        .map(|it| AlertView {
            alert: it.alert.clone(),
            silenced: state.is_silenced(&it.alert, now),
        })
        .collect();
    items.sort_by_key(|it| Reverse(it.alert.severity));
    Ok(ApiResponse::ok(&AlertList { items }).read_from(&read))
}
