//! `novacron volume move`, and the destination argument that it shares with `vm migrate`.

use std::str::FromStr;

use novacron_api::vm::{VmAccepted, VmView};
use novacron_api::volume::{MoveVolume, VolumeView};
use novacron_client::JsonResponse;
use novacron_protocol::Name;
use novacron_protocol::storage::disk_move::MoveDisks;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::{resolve, wait};

/// The name of a pool, or `None` for a host's default location, which is written as `-`.
#[derive(Debug, Clone)]
pub(crate) struct DestinationPool(pub(crate) Option<Name>);

impl FromStr for DestinationPool {
    type Err = <Name as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        (text != "-").then(|| text.parse()).transpose().map(Self)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct MoveVolumeArgs {
    /// Name or ID of a detached volume, or VM/DISK for an attached one
    volume: String,
    /// Move it to this pool; `-` is the host's default location
    #[arg(long, value_name = "POOL")]
    pool: DestinationPool,
    /// Copy a detached volume out of a shared pool on this host [default: the pool's manager]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    #[command(flatten)]
    detach: wait::Detach,
}

pub(super) fn run(invocation: &Invocation, args: MoveVolumeArgs) -> CliResult {
    let MoveVolumeArgs { volume, pool: DestinationPool(pool), host, detach } = args;
    let client = invocation.client()?;
    let place = pool.as_ref().map_or("the default location".to_owned(), |it| format!("pool {it}"));
    let render = || Ok(format!("volume {volume} is in {place}\n"));
    if let Some((vm, Ok(disk))) = volume.split_once('/').map(|(vm, disk)| (vm, disk.parse())) {
        let vm = resolve::find::<VmView>(client, vm)?.view.meta.id;
        let accepted: JsonResponse<VmAccepted> =
            client.post(&format!("/vms/{vm}/move-disks"), &MoveDisks { pool, disk: Some(disk) })?;
        let started = wait::operation_of(&accepted.value, accepted.view.operation);
        return wait::wait_or_detach(invocation, started, detach, |_| render());
    }
    let id = resolve::find::<VolumeView>(client, &volume)?.view.id;
    let host = host.map(|host| resolve::host_reference(client, &host)).transpose()?;
    let moving: JsonResponse<VolumeView> =
        client.post(&format!("/volumes/{id}/move"), &MoveVolume { pool: pool.clone(), host })?;
    if moving.view.spec.pool != pool {
        if let Some(operation) = moving.view.operation.as_ref().filter(|_| detach.is_set()) {
            return invocation.output.print(&moving.value, format!("{}\n", operation.id));
        }
        wait::until_done(client, moving.view.operation.as_ref())?;
    }
    invocation.output.show(&client.get::<VolumeView>(&format!("/volumes/{id}"))?.value, render)
}
