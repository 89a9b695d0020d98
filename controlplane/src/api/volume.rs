//! `/volumes`: disks that no VM has.
//!
//! A host keeps them, and says so with its inventory. What is asked of one goes to that host; the answer waits until
//! this member knows what came of it, so that the next request can build on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::host::Host;
use novacron_controlplane_core::vm::Vm;
use novacron_protocol::api::volume::{CreateVolume, ResizeVolume, VolumeView};
use novacron_protocol::api::{Page, ProblemCode};
use novacron_protocol::limits::DISK_MAX;
use novacron_protocol::volume::{Volume, VolumeOrder};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{CallRefusal, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ByteCount, HostId, Name, VolumeId};
use tokio::time::timeout;

use super::access::Caller;
use super::answer::{Answer, Reply};
use super::failure::Failure;
use super::input::{Json, Params};
use super::page::PageRequest;
use super::vm::no_answer;
use super::{Api, Shared, find, random, view};
use crate::cluster::Consistency;

/// How long a host may take to say in its inventory what it has done. It does so at once; the leader may just have
/// changed.
const WORD_PATIENCE: Duration = Duration::from_secs(5);

/// List the disks that no VM has.
#[utoipa::path(get, path = "/api/v1/volumes", tag = "volumes", operation_id = "volumes",
    params(("host" = Option<String>, Query, description = "Only those on this host: id or name")),
    responses((status = 200, description = "A page of volumes", body = Page<VolumeView>)))]
pub(crate) async fn list(State(api): State<Shared>, mut params: Params) -> Reply {
    let host = params.text("host")?;
    let page: PageRequest<VolumeId> = PageRequest::take(&mut params, format!("volumes {host:?}"))?;
    let read = api.read_as(params).await?;
    let state = &read.state;
    let host = host.map(|text| find::host(state, &text).map(|host| host.id)).transpose()?;
    let all = state.volumes();
    let wanted = all.values().filter(|(on, volume)| {
        host.is_none_or(|host| host == on.id) && page.after.is_none_or(|after| volume.id > after)
    });
    let named = |vm| Vm::volumes(vm).map(move |id| (id, vm));
    let users: BTreeMap<VolumeId, &Vm> = state.vms().flat_map(named).collect();
    let view = |(on, volume): &(&Host, &Volume)| view(on, volume, users.get(&volume.id).copied());
    let page = page.cut(wanted, |(_, volume)| volume.id, view);
    Ok(Answer::ok(&page).read_from(&read))
}

/// Make an empty disk that no VM has yet.
///
/// A VM gets it by a disk whose `volume` is its id.
#[utoipa::path(post, path = "/api/v1/volumes", tag = "volumes", operation_id = "create_volume",
    request_body = CreateVolume,
    responses((status = 201, description = "The volume", body = VolumeView)))]
pub(crate) async fn create(
    State(api): State<Shared>,
    caller: Caller,
    params: Params,
    Json(request): Json<CreateVolume>,
) -> Reply {
    params.finish()?;
    check_size(request.size, ByteCount::mib(1))?;
    let state = api.read(Consistency::Linearizable).await?.state;
    let host = find::host(&state, &request.host)?;
    if let Some(answered) = caller.request.and_then(|key| state.answer_to(&key)) {
        answered?;
    }
    // A repeat is about the same volume.
    let id = caller.request.map(|key| VolumeId::from_uuid(key.id.as_uuid()));
    let id = id.unwrap_or_else(|| VolumeId::from_uuid(random::uuid(api.clock.timestamp())));
    let CreateVolume { name, size, pool, .. } = request;
    let volume = Volume { id, name, size, pool };
    let (made, user) = (state.volume(id), state.volume_user(id));
    if made.is_some() || user.is_some() {
        // It may be a VM's by now, and no volume any more.
        let (host, made) = made.unwrap_or((host, &volume));
        return Ok(Answer::json(StatusCode::CREATED, &view(host, made, user)).after(&state));
    }
    check_room(host, volume.pool.as_ref(), size)?;
    let what = format!("volume {} of {size} is to be made", volume.name);
    let order = VolumeOrder::Create(volume);
    let state = api.order(&caller, host.id, what, order, |found| found.is_some()).await?;
    answer(&state, id, StatusCode::CREATED)
}

/// Make a disk larger that no VM has.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/resize", tag = "volumes",
    operation_id = "resize_volume",
    params(("volume" = String, Path, description = "Id")),
    request_body = ResizeVolume,
    responses((status = 200, description = "The volume", body = VolumeView)))]
pub(crate) async fn resize(
    State(api): State<Shared>,
    caller: Caller,
    Path(volume): Path<String>,
    params: Params,
    Json(ResizeVolume { size }): Json<ResizeVolume>,
) -> Reply {
    params.finish()?;
    let state = api.read(Consistency::Linearizable).await?.state;
    let (host, known) = find::volume(&state, &volume)?;
    check_size(size, known.size)?;
    check_room(host, known.pool.as_ref(), size.saturating_sub(known.size))?;
    let what = format!("volume {} is to grow to {size}", known.name);
    let order = VolumeOrder::Grow { id: known.id, size };
    let has_grown = |found: Option<&Volume>| found.is_none_or(|volume| volume.size >= size);
    let state = api.order(&caller, host.id, what, order, has_grown).await?;
    answer(&state, known.id, StatusCode::OK)
}

/// Delete a disk that no VM has, and what is on it.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}", tag = "volumes",
    operation_id = "delete_volume",
    params(("volume" = String, Path, description = "Id")),
    responses((status = 204, description = "It is gone")))]
pub(crate) async fn delete(
    State(api): State<Shared>,
    caller: Caller,
    Path(volume): Path<String>,
    params: Params,
) -> Reply {
    params.finish()?;
    let state = api.read(Consistency::Linearizable).await?.state;
    let answered = caller.request.and_then(|key| state.answer_to(&key));
    let (host, known) = match find::volume(&state, &volume) {
        // What a repeat names may be gone since the first time.
        Err(_) if matches!(answered, Some(Ok(_))) => return Ok(Answer::empty().after(&state)),
        found => found?,
    };
    let what = format!("volume {} is to be deleted", known.name);
    let order = VolumeOrder::Delete { id: known.id };
    let state = api.order(&caller, host.id, what, order, |found| found.is_none()).await?;
    Ok(Answer::empty().after(&state))
}

/// Whether disks on `host` can take `more`.
fn check_room(host: &Host, pool: Option<&Name>, more: ByteCount) -> Result<(), Failure> {
    let (name, infeasible) = (&host.name, |detail| Failure::new(ProblemCode::Infeasible, detail));
    let place = pool.map(|pool| format!(" in pool {pool}")).unwrap_or_default();
    if let Some(pool) = pool.filter(|pool| host.room(Some(pool)).is_none()) {
        return Err(infeasible(format!("host {name} has no pool {pool}")).on("/pool", "not there"));
    }
    let free = host.free_disk(pool, &host.allocated, None);
    if more > free {
        let detail = format!("host {name} has {free} of disk free{place}");
        return Err(infeasible(detail).on("/size", "there is no room"));
    }
    Ok(())
}

impl Api {
    /// Has a host obey, and gives the state as soon as it `shows` what that came to.
    async fn order(
        &self,
        caller: &Caller,
        host: HostId,
        what: String,
        order: VolumeOrder,
        shows: impl Fn(Option<&Volume>) -> bool,
    ) -> Result<Arc<Replicated>, Failure> {
        let (id, deleted) = match &order {
            VolumeOrder::Create(volume) => (volume.id, None),
            VolumeOrder::Grow { id, .. } => (*id, None),
            VolumeOrder::Delete { id } => (*id, Some(*id)),
        };
        // First, for what is deleted cannot be asked about, and must go to no VM meanwhile.
        self.change(caller, Command::RecordVolume { host, what, deleted }).await?;
        let request = Request::Volume(order);
        match self.peers.call(Peer::Host(host), Class::Command, &request).await? {
            (Response::Done, _) => {}
            (Response::Refused(CallRefusal::Rejected(why)), _) => {
                return Err(Failure::new(ProblemCode::Conflict, why));
            }
            (other, _) => return Err(no_answer(&other)),
        }
        let mut states = self.cluster.watch();
        let shown =
            states.wait_for(|state| state.host(host).is_none_or(|host| shows(host.volume(id))));
        let state =
            timeout(WORD_PATIENCE, shown).await.ok().and_then(Result::ok).map(|it| it.clone());
        Ok(state.unwrap_or_else(|| self.cluster.state()))
    }
}

fn check_size(size: ByteCount, least: ByteCount) -> Result<(), Failure> {
    if (least..=DISK_MAX).contains(&size) {
        return Ok(());
    }
    let message = format!("must be {least} to {DISK_MAX}, not {size}");
    let failure = Failure::new(ProblemCode::InvalidRequest, format!("/size: {message}"));
    Err(failure.on("/size", message))
}

fn answer(state: &Replicated, id: VolumeId, status: StatusCode) -> Reply {
    let (host, volume) = state.volume(id).ok_or_else(|| find::missing("volume", id))?;
    Ok(Answer::json(status, &view(host, volume, state.volume_user(id))).after(state))
}

fn view(host: &Host, volume: &Volume, user: Option<&Vm>) -> VolumeView {
    VolumeView {
        id: volume.id,
        name: volume.name.clone(),
        size: volume.size,
        pool: volume.pool.clone(),
        host: view::host_ref(host),
        vm: user.map(view::vm_ref),
    }
}
