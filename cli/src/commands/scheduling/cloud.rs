//! `novacron vm estimate` and `novacron host credentials`.

use clap::Args;
use novacron_api::host::HostView;
use novacron_api::image::ImageView;
use novacron_api::scheduling::cost::{CostComparison, SetCredentials};
use novacron_api::vm::VmView;
use novacron_client::{Client, JsonResponse};
use novacron_protocol::identity::project::DEFAULT_PROJECT;
use novacron_protocol::scheduling::cloud::{CloudOffer, CostOption, SecretRef};
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::{ByteCount, Name};

use super::rules::joined;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};
use crate::resolve;

#[derive(Debug, Args)]
pub(crate) struct EstimateArgs {
    /// Take the size from this VM; the options replace parts of it
    vm: Option<String>,
    /// Set the number of vCPUs
    #[arg(long, value_name = "COUNT", required_unless_present = "vm")]
    cpus: Option<u32>,
    /// Set the memory size, such as 4GiB
    #[arg(long, value_name = "SIZE", required_unless_present = "vm")]
    memory: Option<ByteCount>,
    /// Set the total size of the disks, such as 40GiB
    #[arg(long, value_name = "SIZE")]
    disk: Option<ByteCount>,
}

#[derive(Debug, Args)]
pub(crate) struct CredentialsArgs {
    /// Name or ID of the cloud host
    host: String,
    /// Send this secret of the current project to the host's agent
    #[arg(long, value_name = "NAME", required_unless_present = "withdraw")]
    secret: Option<Name>,
    /// Take the credentials away; the instances keep running but cannot be managed
    #[arg(long, conflicts_with = "secret")]
    withdraw: bool,
}

pub(crate) fn estimate(invocation: &Invocation, args: &EstimateArgs) -> CliResult {
    let client = invocation.client()?;
    let own = args.vm.as_deref().map(|vm| size_of_vm(client, vm)).transpose()?;
    let (cpus, memory, disk) = own.unwrap_or_default();
    let (cpus, memory) = (args.cpus.unwrap_or(cpus), args.memory.unwrap_or(memory));
    let disk = args.disk.unwrap_or(disk);
    let target = format!("/cost-estimate?cpus={cpus}&memory={}&disk={}", memory.0, disk.0);
    let found: JsonResponse<CostComparison> = client.get(&target)?;
    let mut table = Table::new(&["HOSTS", "INSTANCE TYPE", ">PER HOUR", ">PER MONTH", "ROOM"]);
    for CostOption { name, instance_type, cost, has_room } in &found.view.items {
        let hosts = match (name, instance_type) {
            (Some(name), Some(_)) => format!("cloud host {name}"),
            (Some(name), None) => format!("host group {name}"),
            (None, _) => "hosts without a group".to_owned(),
        };
        let size = instance_type.as_ref();
        table.row(vec![
            Cell::new(hosts),
            Cell::or_dash(size.map(|it| format!("{} ({} CPUs, {})", it.name, it.cpus, it.memory))),
            Cell::or_dash(cost.map(|cost| cost.hourly)),
            Cell::or_dash(cost.map(|cost| cost.monthly)),
            Cell::new(if *has_room { "yes" } else { "no" }),
        ]);
    }
    let table = invocation.output.table_or(&table, "no host offers this size");
    invocation.output.print(&found.value, format!("{cpus} CPUs, {memory}, {disk} disk\n\n{table}"))
}

/// Returns the vCPUs, memory and total disk size of a VM.
fn size_of_vm(client: &Client, vm: &str) -> CliResult<(u32, ByteCount, ByteCount)> {
    let spec = resolve::find::<VmView>(client, vm)?.view.spec;
    let root = match (spec.disk, spec.image) {
        (None, Some(image)) => {
            let image: JsonResponse<ImageView> = client.get(&format!("/images/{image}"))?;
            let disks = image.view.files.iter().filter(|it| it.role != FileRole::DataDisk);
            disks.map(|file| file.virtual_size).sum()
        }
        (disk, _) => disk.unwrap_or_default(),
    };
    Ok((spec.cpus.0, spec.memory, root + spec.disks.iter().map(|disk| disk.size).sum()))
}

pub(crate) fn set_credentials(invocation: &Invocation, args: CredentialsArgs) -> CliResult {
    let client = invocation.client()?;
    let id = resolve::find::<HostView>(client, &args.host)?.view.meta.id;
    let default = || DEFAULT_PROJECT.parse().expect("the default project has a valid name");
    let project = invocation.project()?.unwrap_or_else(default);
    let secret = args.secret.filter(|_| !args.withdraw).map(|name| SecretRef { project, name });
    let host: JsonResponse<HostView> =
        client.put(&format!("/hosts/{id}/credentials"), &SetCredentials { secret })?;
    let source = host.view.credentials.as_ref().map_or_else(|| "none".to_owned(), describe_secret);
    invocation
        .output
        .print(&host.value, format!("credentials of {}: {source}\n", host.view.meta.name))
}

fn describe_secret(secret: &SecretRef) -> String {
    format!("secret {} of project {}", secret.name, secret.project)
}

/// Returns the fields of `host show` that only a cloud host has.
pub(crate) fn host_fields(host: &HostView) -> Vec<(&'static str, Cell)> {
    let mut fields = Vec::new();
    if host.cloud.is_some() || host.credentials.is_some() {
        fields.push(("credentials", Cell::or_dash(host.credentials.as_ref().map(describe_secret))));
    }
    let Some(offer) = &host.cloud else { return fields };
    if let Some(error) = &offer.error {
        fields.push(("cloud error", Cell::toned(error, Tone::Bad)));
    }
    if let Some(ids) = joined(&offer.stray_instances) {
        fields.push(("stray instances", Cell::toned(ids, Tone::Warn)));
    }
    let CloudOffer { capabilities, projects, instance_types, images, disk_gib_hour, .. } = offer;
    fields.push(("capabilities", Cell::or_dash(joined(capabilities))));
    fields.push(("projects", Cell::or_dash(joined(projects))));
    for it in instance_types {
        let text = format!("{}: {} CPUs, {}, {} per hour", it.name, it.cpus, it.memory, it.hourly);
        fields.push(("instance type", Cell::new(text)));
    }
    fields.push(("disk price", Cell::new(format!("{disk_gib_hour} per GiB and hour"))));
    fields.extend(images.iter().map(|(name, id)| ("image", Cell::new(format!("{name}: {id}")))));
    fields
}
