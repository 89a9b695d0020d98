//! Handlers that list and download single files of a backup. A host reads the file systems.

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::backup::catalog::{Backup, BackupSpec};
use novacron_protocol::backup::catalog::BackupDisk;
use novacron_protocol::backup::files::{
    BackupFileRequest, FILE_PATH_BYTES_MAX, FILE_QUERY_TIMEOUT, FileAction, FileEntry, FileKind,
    FileListing, FileQuery, FileReply,
};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::Body;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::api::auth::revocation::{revocable_body, revoked};
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, routes};

pub(super) fn all() -> impl IntoIterator<Item = Route> {
    routes![list_files, download_file].map(|route| route.needs(Verb::Connect, AccessKind::Backups))
}

/// List a directory in a backup.
///
/// The top level holds the disks, and each disk holds its partitions and logical volumes.
#[utoipa::path(get, path = "/api/v1/backups/{backup}/files",
    params(
        ("path" = Option<String>, Query, description = "The directory, as /DISK/VOLUME/PATH"),
        ("offset" = Option<u32>, Query, description = "Skip this many entries")),
    responses((status = 200, description = "Up to 200 entries", body = FileListing)))]
async fn list_files(mut ctx: RequestContext) -> ApiResult {
    let path = path_param(&mut ctx)?;
    let offset = ctx.params.one::<u32>("offset")?.unwrap_or(0);
    let state = ctx.read().await?.state;
    let backup = ctx.find::<BackupSpec>(&state)?;
    if path.is_empty() {
        let disks = disks(backup)?;
        let items = disks.iter().skip(offset as usize).map(|disk| FileEntry {
            name: disk.name.to_string(),
            kind: FileKind::Disk,
            size_bytes: disk.size.0,
            modified_s: None,
            detail: String::new(),
        });
        return Ok(ApiResponse::ok(&FileListing { items: items.collect(), total: disks.len() }));
    }
    match ask_host(&ctx, &state, backup, &path, FileAction::List { offset }).await? {
        (CallResponse::BackupFiles(FileReply::Listing(listing)), _) => {
            Ok(ApiResponse::ok(&listing))
        }
        (other, _) => Err(unexpected_response(&other)),
    }
}

/// Download a file from a backup, or a directory as a tar archive.
///
/// `NOT-RESTORED.txt` in an archive lists the entries that could not be read. If reading fails
/// after the response has started, the response is aborted.
#[utoipa::path(get, path = "/api/v1/backups/{backup}/files/content",
    params(("path" = String, Query, description = "The file or directory, as /DISK/VOLUME/PATH")),
    responses((status = 200, description = "The file's content, or a tar archive",
        content_type = "application/octet-stream", body = Vec<u8>)))]
async fn download_file(mut ctx: RequestContext) -> Result<Response, ApiError> {
    let path = path_param(&mut ctx)?;
    let state = ctx.read().await?.state;
    let backup = ctx.find::<BackupSpec>(&state)?;
    let (_, name) = path
        .rsplit_once('/')
        .ok_or_else(|| ApiError::invalid("/path", "must start with /DISK/VOLUME"))?;
    let (response, content) = ask_host(&ctx, &state, backup, &path, FileAction::Read).await?;
    let (suffix, length) = match response {
        CallResponse::BackupFiles(FileReply::File { size_bytes }) => ("", Some(size_bytes)),
        CallResponse::BackupFiles(FileReply::Archive) => (".tar", None),
        other => return Err(unexpected_response(&other)),
    };
    let chunks = stream::try_unfold(content, |mut content| async move {
        let chunk = content.chunk().await;
        chunk.map(|chunk| chunk.map(|bytes| (bytes, content)))
    });
    let (cluster, caller) = (ctx.api.cluster.clone(), ctx.caller.clone());
    let revoked = revoked(cluster, ctx.api.clock, caller, Verb::Connect, AccessKind::Backups);
    // A browser must never render a guest's file in the dashboard's origin.
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}{suffix}")),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
    ];
    let length = length.map(|bytes| [(header::CONTENT_LENGTH, bytes.to_string())]);
    Ok((headers, length, revocable_body(chunks, revoked)).into_response())
}

/// Returns the requested path without leading, trailing or repeated slashes.
fn path_param(ctx: &mut RequestContext) -> Result<String, ApiError> {
    let path = ctx.params.text("path")?.unwrap_or_default();
    if path.len() > FILE_PATH_BYTES_MAX {
        let message = format!("must be at most {FILE_PATH_BYTES_MAX} bytes");
        return Err(ApiError::invalid("/path", message));
    }
    Ok(path.split('/').filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/"))
}

fn disks(backup: &Backup) -> Result<&[BackupDisk], ApiError> {
    let disks = backup.status.metadata.as_ref().map(|metadata| &metadata.disks[..]);
    disks.ok_or_else(|| conflict(backup, &format!("its state is {}", backup.state())))
}

/// Records the access in the audit log, and sends the query to a host.
async fn ask_host(
    ctx: &RequestContext,
    state: &State,
    backup: &Backup,
    path: &str,
    action: FileAction,
) -> Result<(CallResponse, Body), ApiError> {
    let (name, rest) = path.split_once('/').unwrap_or((path, ""));
    let disk = disks(backup)?.iter().find(|disk| disk.name.as_str() == name).ok_or_else(|| {
        let detail = format!("backup {} has no disk {name}", backup.meta.name);
        ApiError::new(ProblemCode::NotFound, detail).hint("a path has the form /DISK/VOLUME/PATH")
    })?;
    let repository = state.repository(backup.spec.repository);
    let repository = repository.ok_or_else(|| conflict(backup, "its repository was removed"))?;

    // Prefer the hosts that are known to reach the repository.
    let named = repository.spec.settings.host.as_ref().and_then(|name| state.host_by_name(name));
    let of_vm = state.vm(backup.spec.origin.vm).and_then(|vm| state.host(vm.status.host?));
    let of_vm = of_vm.filter(|host| host.cloud().is_none());
    // A repository with a host belongs to that host's site, and its key must stay there.
    let others = state.own_hosts().filter(|host| named.is_none_or(|it| it.site() == host.site()));
    let scope = backup.status.stored.scope;
    let mut hosts = Vec::from_iter(named.into_iter().chain(of_vm).chain(others));
    // A host of another site would learn the key of this one.
    hosts.sort_by_key(|host| state.unrecorded_loan(repository, host, scope).is_some());
    let host = (hosts.into_iter())
        .filter(|host| repository.serves(host))
        .find(|host| ctx.api.peers.reaches(host))
        .ok_or_else(|| ApiError::new(ProblemCode::Unavailable, "no suitable host is connected"))?;

    let verb = if action == FileAction::Read { "download" } else { "list" };
    ctx.audit_reveal(backup, &format!("request to {verb} /{}", path.escape_debug())).await?;
    let access = ctx.api.keyring.access_for_host(repository, host.meta.id, Some(scope)).await?;
    let request = CallRequest::BackupFiles(Box::new(BackupFileRequest {
        repository: access,
        manifest: backup.spec.manifest,
        digest: backup.status.stored.digest,
        disk: disk.name.clone(),
        query: FileQuery { path: rest.to_owned(), action },
    }));
    let called = ctx.api.peers.call_within(
        Peer::Host(host.meta.id),
        TrafficClass::Bulk,
        &request,
        FILE_QUERY_TIMEOUT,
    );
    match called.await? {
        (CallResponse::Rejected(CallRejection::Rejected(reason)), _) => {
            Err(conflict(backup, &reason))
        }
        response => Ok(response),
    }
}

fn conflict(backup: &Backup, reason: &str) -> ApiError {
    let detail = format!("cannot read files of backup {}: {reason}", backup.meta.name);
    ApiError::new(ProblemCode::Conflict, detail)
}
