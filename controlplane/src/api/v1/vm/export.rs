//! Handler that streams a copy of a VM's disks from its host.

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use novacron_controlplane_core::command::VmCommand;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::storage::export::{EXPORT_COPY_TIMEOUT, ExportFile};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;

use super::console::rejected_by_host;
use crate::api::auth::revocation::{revocable_body, revoked};
use crate::api::find;
use crate::api::http::ApiError;
use crate::api::http::problem::unexpected_response;
use crate::api::request::RequestContext;

/// Download a point-in-time copy of a VM's disks.
///
/// The archive holds `root.qcow2`, one `data-NAME.qcow2` per data disk, `kernel` and `initrd`, where
/// the VM has them. The response starts once the host has copied the disks, which can take hours.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/export",
    params(("only" = Option<String>, Query, description = "Export only the file with this name")),
    responses((status = 200, description = "A zstd-compressed tar archive",
        content_type = "application/zstd", body = Vec<u8>)))]
pub(crate) async fn export(mut ctx: RequestContext) -> Result<Response, ApiError> {
    let unknown =
        || ApiError::invalid("/only", "must be root.qcow2, data-NAME.qcow2, kernel or initrd");
    let only = ctx.params.text("only")?;
    let only = only.map(|name| ExportFile::parse(&name).ok_or_else(unknown)).transpose()?;
    let state = ctx.read_latest().await?.state;
    let vm = find::vm(&state, ctx.project(), &ctx.target)?;
    state.require_capability(vm, Capability::Volumes)?;
    let host = Peer::Host(find::host_of(vm)?);
    // A repeated request reads the disks again, so it needs its own audit event.
    ctx.caller.request = None;
    let action = "request to export its disks".to_owned();
    ctx.change(VmCommand::RecordGuestAccess { vm: vm.meta.id, action }).await?;
    let request = CallRequest::Export { vm: vm.meta.id, only };
    let called = ctx.api.peers.call_within(host, TrafficClass::Bulk, &request, EXPORT_COPY_TIMEOUT);
    let archive = match called.await? {
        (CallResponse::Done, archive) => archive,
        (CallResponse::Rejected(CallRejection::Rejected(reason)), _) => {
            return Err(rejected_by_host(vm, &reason));
        }
        (other, _) => return Err(unexpected_response(&other)),
    };
    let chunks = stream::try_unfold(archive, |mut archive| async move {
        let chunk = archive.chunk().await;
        chunk.map(|chunk| chunk.map(|bytes| (bytes, archive)))
    });
    let (cluster, caller) = (ctx.api.cluster.clone(), ctx.caller.clone());
    let revoked = revoked(cluster, ctx.api.clock, caller, Verb::Connect, AccessKind::Vms);
    let body = revocable_body(chunks, revoked);
    Ok(([(header::CONTENT_TYPE, "application/zstd")], body).into_response())
}
