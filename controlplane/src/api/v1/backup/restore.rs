//! Handlers that restore a backup or test whether it boots.

use std::time::Duration;

use novacron_api::ProblemCode;
use novacron_api::backup::{RestoreBackup, RestoreDestination};
use novacron_api::vm::VmAccepted;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{BootTestRequest, NewVm, StartPolicy, VmCommand};
use novacron_controlplane_core::constraints::missing_disks;
use novacron_controlplane_core::resources::backup::catalog::{Backup, BackupSpec};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::backup::catalog::{ROOT_DISK, USER_DATA_ATTACHMENT};
use novacron_protocol::backup::keys::StoredManifest;
use novacron_protocol::backup::restore::{BootTest, RestoreStart};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::vm::{Nic, VmSpec};
use novacron_protocol::{Name, VmId};
use novacron_repository::access::{self, OpenError, StoreClient};

use crate::api::auth::site::beyond_site;
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResult, Json, OptionalJson};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::routes::{Route, routes};
use crate::api::v1::vm::action::{accepted, accepted_with};
use crate::api::v1::vm::{cloud_init, user_data};
use crate::threads::run_blocking;

/// Time after which a VM is restored without its user-data. Members need not reach a repository.
const USER_DATA_TIMEOUT: Duration = Duration::from_secs(5);

/// The new VM exposes the backup's content, so these routes need more than reading the catalog.
pub(super) fn all() -> [Route; 2] {
    routes![restore, test].map(|route| route.needs(Verb::Connect, AccessKind::Backups))
}

/// Restore a backup in place or as a new VM.
///
/// Also needs the permission to write VMs. The operation of a live restore ends when the guest
/// runs; the VM's `restore` field shows the further progress.
#[utoipa::path(post, path = "/api/v1/backups/{backup}/restore",
    request_body(content = RestoreBackup,
        example = json!({"to": {"type": "new-vm", "name": "restored"}})),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
async fn restore(ctx: RequestContext, Json(request): Json<RestoreBackup>) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    if !ctx.caller.may_at_target(&state, Verb::Write, AccessKind::Vms) {
        ctx.caller.require(&state, Verb::Write, AccessKind::Vms, Some(ctx.project()))?;
    }
    if ctx.caller.by_site.is_some() {
        check_site_restore(&ctx, &state, &request.to)?;
    }
    if let Some(outcome) = ctx.previous_outcome(&state)? {
        return accepted(&AppliedChange { outcome, state });
    }
    let source = match &request.to {
        RestoreDestination::NewVm { from_project: Some(from), .. } => {
            ctx.caller.require(&state, Verb::Connect, AccessKind::Backups, Some(from))?;
            find::visible::<BackupSpec>(&state, from.as_str(), &ctx.target, |it| {
                it.meta.project == *from
            })?
        }
        _ => ctx.find::<BackupSpec>(&state)?,
    };
    let (backup, start, operation) = (source.meta.id, request.start, ctx.new_operation());
    check_bounds("/to", &request.to)?;
    let distrust =
        source.status.distrust.as_ref().map(|why| format!("{source} may be forged: {why}"));
    match request.to {
        RestoreDestination::InPlace { disks } => {
            let seen = state.vm(source.spec.origin.vm).and_then(|vm| vm.status.seen.as_ref());
            let warning = "the VM's snapshots move to the trash together with the replaced disks";
            let warning = seen.filter(|it| it.has_snapshots).map(|_| warning.to_owned());
            let warnings = Vec::from_iter(distrust.into_iter().chain(warning));
            let command = VmCommand::RestoreInPlace { backup, disks, start, operation };
            accepted_with(&ctx.change(command).await?, warnings)
        }
        RestoreDestination::NewVm { name, host, keep_identity, keep_labels, networks, .. } => {
            let host = find::host_id(&state, host.as_ref().map(Name::as_str))?;
            let (mut spec, mut warnings) = state.restored_spec(source, ctx.project())?;
            warnings.extend(distrust);
            if let Some(networks) = networks {
                connect_to(&mut spec, networks);
            }
            if !keep_identity && !keep_labels {
                warnings.extend(drop_labels(&state, ctx.project(), &mut spec, start)?);
            }
            ctx.caller.require_spec_powers(&state, None, &spec)?;
            let id = if keep_identity {
                warnings.extend(restore_identity(&ctx, &state, source, &mut spec).await?);
                source.spec.origin.vm
            } else {
                warnings.extend(drop_identity(&mut spec));
                VmId::from_uuid(ctx.new_id())
            };
            let live = start == RestoreStart::Live;
            let start = match start {
                RestoreStart::LeaveStopped => StartPolicy::LeaveStopped,
                RestoreStart::Start | RestoreStart::Live => StartPolicy::Start,
            };
            let vm = NewVm { id, name, spec: Box::new(spec), start, operation };
            let command = VmCommand::RestoreAsNew { backup, vm, host, live };
            let change = ctx.change(command).await?;
            if let Some(vm) = change.state.vm(id).filter(|_| keep_identity) {
                warnings.extend(lost_addresses(source, vm));
            }
            accepted_with(&change, warnings)
        }
    }
}

/// Limits a role in a site to replacing the disks that the backup's VM has now.
fn check_site_restore(
    ctx: &RequestContext,
    state: &State,
    to: &RestoreDestination,
) -> Result<(), ApiError> {
    let RestoreDestination::InPlace { disks } = to else {
        return Err(beyond_site(&ctx.caller, "restore a backup as a new VM"));
    };
    let backup = ctx.find::<BackupSpec>(state)?;
    // The command is rejected without either of them.
    let (Some(vm), Some(metadata)) = (state.vm(backup.spec.origin.vm), &backup.status.metadata)
    else {
        return Ok(());
    };
    // A detached disk has become a volume of the project, and a restore would bring its data back.
    let mut chosen =
        metadata.disks.iter().filter(|it| disks.is_empty() || disks.contains(&it.name));
    let detached = chosen.find(|saved| {
        let has_name = saved.name.as_str() == ROOT_DISK
            || vm.spec.disks.iter().any(|it| it.name == saved.name);
        !has_name || missing_disks::is_name_reused(vm, metadata, saved)
    });
    let Some(name) = detached.map(|disk| &disk.name) else { return Ok(()) };
    Err(beyond_site(&ctx.caller, &format!("restore disk {name}, which the VM no longer has"))
        .hint("name the other disks in the request"))
}

/// Warns of each address that `vm` had at the time of `backup`, but could not get back.
fn lost_addresses(backup: &Backup, vm: &Vm) -> Vec<String> {
    let old = backup.status.metadata.iter().flat_map(|it| it.addresses.values()).flatten();
    let lost = old.filter(|old| vm.status.ports.iter().all(|port| !port.addresses.contains(old)));
    lost.map(|old| format!("the address {old} is no longer available, so the VM has another"))
        .collect()
}

/// Removes the settings that would conflict with the original VM. Returns a warning.
pub(crate) fn drop_identity(spec: &mut VmSpec) -> Option<String> {
    *spec = spec.for_clone();
    cloud_init::has_fixed_address(&spec.cloud_init).then(|| {
        spec.cloud_init.network_config = None;
        "the original's network_config has fixed addresses, so the new VM uses DHCP".to_owned()
    })
}

/// Gives the VM one NIC on each of `networks`. The guest finds the same devices where it had any.
fn connect_to(spec: &mut VmSpec, networks: Vec<Name>) {
    let mut old = std::mem::take(&mut spec.networks).into_iter();
    spec.networks.extend(networks.into_iter().map(
        |network| match old.next().unwrap_or_default() {
            nic if nic.network.as_ref() == Some(&network) => nic,
            Nic { mac, model, slot, pci_slot, .. } => {
                Nic { network: Some(network), mac, model, slot, pci_slot, ..Nic::default() }
            }
        },
    ));
}

/// Keeps whatever selects the original from acting on its copy. Returns a warning.
///
/// # Errors
/// If the copy would start on a network without a security group that protected the original.
pub(crate) fn drop_labels(
    state: &State,
    project: &Name,
    spec: &mut VmSpec,
    start: RestoreStart,
) -> Result<Option<String>, ApiError> {
    let labels = std::mem::take(&mut spec.labels);
    // These rules also constrain the VMs that they select.
    let rules = &mut spec.placement;
    (rules.affinity, rules.anti_affinity, rules.spread) = Default::default();
    let protector = state.store::<SecurityGroupSpec>().iter().find(|group| {
        let selector = &group.spec.selector;
        group.meta.project == *project
            && !selector.is_empty()
            && selector.first_missing_in(&labels).is_none()
    });
    let dropped = format!("the copy does not get the labels {labels}");
    let Some(group) = protector.filter(|_| !spec.networks.is_empty()) else {
        return Ok((!labels.is_empty()).then_some(dropped));
    };
    let exposure = format!("{dropped}, so {group} does not protect it");
    if start == RestoreStart::LeaveStopped {
        return Ok(Some(exposure));
    }
    Err(ApiError::new(ProblemCode::Conflict, exposure)
        .hint("leave the copy stopped, or restore a backup with --keep-labels or --no-network"))
}

/// Adds the original's user-data, on which the cloud-init instance id depends. Returns a warning if
/// it cannot be read.
async fn restore_identity(
    ctx: &RequestContext,
    state: &State,
    backup: &Backup,
    spec: &mut VmSpec,
) -> Result<Option<String>, ApiError> {
    if state.vm(backup.spec.origin.vm).is_some() {
        let detail = format!("cannot restore {backup} with its identity: the VM still exists");
        return Err(ApiError::new(ProblemCode::Conflict, detail).hint("restore it in place"));
    }
    let BackupSpec { repository: id, manifest, .. } = backup.spec;
    let stored = state.repository(id).ok_or_else(|| find::missing("repository", id))?;
    let access = ctx.api.keyring.repository_access(stored).await?;
    let StoredManifest { scope, digest } = backup.status.stored;
    let read = run_blocking(move || -> Result<Option<Vec<u8>>, OpenError> {
        let repository = access::open(&access.in_scope(scope), &StoreClient::default())?;
        let manifest = repository.pinned_manifest(&manifest.to_string(), digest)?;
        let saved = manifest.attachments.iter().find(|it| it.name == USER_DATA_ATTACHMENT);
        Ok(saved.map(|it| repository.attachment(&manifest, &it.name)).transpose()?)
    });
    let Ok(Ok(bytes)) = tokio::time::timeout(USER_DATA_TIMEOUT, read).await else {
        return Ok(Some(
            "this member cannot read the repository, so the VM has no user-data".into(),
        ));
    };
    spec.cloud_init.user_data = bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    user_data::seal(ctx, None, &mut spec.cloud_init).await?;
    Ok(None)
}

/// Test whether a backup boots.
///
/// Starts a temporary VM without NICs, which counts towards the project's quota. The operation
/// fails if the test does. Also needs the permission to write VMs.
#[utoipa::path(post, path = "/api/v1/backups/{backup}/test",
    request_body(content = Option<BootTest>),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
async fn test(ctx: RequestContext, OptionalJson(test): OptionalJson<BootTest>) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    ctx.caller.require(&state, Verb::Write, AccessKind::Vms, Some(ctx.project()))?;
    check_bounds("", &test)?;
    // The temporary VM keeps the backup's storage pools and CPU model.
    let (mut spec, _) = state.restored_spec(ctx.find::<BackupSpec>(&state)?, ctx.project())?;
    (spec.networks, spec.dedicated) = Default::default();
    ctx.caller.require_spec_powers(&state, None, &spec)?;
    let (vm, operation) = (VmId::from_uuid(ctx.new_id()), ctx.new_operation());
    let command =
        |backup| VmCommand::TestBackup(BootTestRequest { backup, vm, operation, test }).into();
    accepted(&ctx.change_target::<BackupSpec>(command).await?)
}
