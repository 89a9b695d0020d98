//! `novacron host`: manages hypervisor hosts.

mod assign;
mod claim;
mod devices;
mod drain;
mod drives;
mod image;
mod interfaces;
mod logs;
pub(super) mod power;
mod replace;
mod revoke;
mod site_move;
mod updates;

use clap::Subcommand;
use novacron_api::host::{
    ConfirmDown, CordonHost, DomainView, HostView, LostVms, PoolView, RenameHost,
};
use novacron_client::JsonResponse;
use novacron_protocol::host::{Connectivity, HostPlatform, ResourceAmounts};
use novacron_protocol::site::{DEFAULT_SITE, SITE_LABEL};
use novacron_protocol::{Name, UtcTime};

use super::scheduling::{cloud, rules};
use super::{metrics, resource};
use crate::commands::cluster;
use crate::commands::federation::view as federated;
use crate::commands::federation::view::ClusterScope;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// List hosts
    List(ClusterScope),
    /// Show one host
    Show {
        /// Name or ID of the host
        host: String,
    },
    /// Add this cluster's address to the host image, for USB or network boot
    ///
    /// The result holds no secret that admits a host. A machine that boots it installs itself on an
    /// empty disk, and waits for `novacron host claim`.
    #[command(after_help = "Examples:
  novacron host image novacron-host.img shops.img
  novacron host image novacron-host.img shops.img --proxy http://proxy.example.org:3128 --overwrite
  novacron host image network/boot.ipxe /srv/www/novacron/boot.ipxe
  novacron host image novacron-host.img first.img --new-cluster --ssh-key ~/.ssh/id_ed25519.pub")]
    Image(image::ImageArgs),
    /// List the machines that wait to be claimed
    Unclaimed,
    /// Admit a machine by the claim code on its screen, or by its TPM
    #[command(after_help = "Examples:
  novacron host claim 7c1e-09b4-d2a8-53f0 --name shop-12-a --site shop-12
  novacron host claim 7c1e-09b4-d2a8-53f0 --replace shop-12-a
  novacron host claim --tpm-key $HASH --name shop-13-a --site shop-13")]
    Claim(claim::ClaimArgs),
    /// List the pending operating system updates of all hosts, or of one in detail
    Updates {
        /// Name or ID of the host
        host: Option<String>,
    },
    /// Stop placing new VMs on a host; existing VMs keep running
    Cordon {
        /// Name or ID of the host
        host: String,
        /// Record why the host is cordoned
        #[arg(long, default_value = "cordoned by an operator")]
        reason: String,
    },
    /// Allow new VMs on a cordoned host
    Uncordon {
        /// Name or ID of the host
        host: String,
    },
    /// Set or remove the labels of a host, which select its VMs, pools and networks
    #[command(after_help = "Examples:
  novacron host label h1 rack=r12 disk=nvme
  novacron host label h1 --remove disk
  novacron host label h1 --reported    # assign the labels in its agent.toml")]
    Label(assign::LabelArgs),
    /// Choose the projects whose VMs a host may run or replicate
    Projects(assign::ProjectsArgs),
    /// Reserve a host for VMs that tolerate a taint; existing VMs keep running
    Taint(rules::TaintArgs),
    /// Remove a taint from a host
    Untaint {
        /// Name or ID of the host
        host: String,
        /// Key of the taint
        key: Name,
    },
    /// Give a cloud host the credentials of its account, from a secret
    #[command(after_help = "Examples:
  novacron secret create aws -f key.toml     # access_key_id = \"...\", secret_access_key = \"...\"
  novacron host credentials aws-eu-west-1 --secret aws")]
    Credentials(cloud::CredentialsArgs),
    /// Confirm that an unreachable host is powered off, and fail over its HA VMs now
    ///
    /// Verify the power state first. If the host is still running, two copies of each failed-over
    /// VM run until the host reaches its site or the control plane. With --local, the host on which
    /// the command runs takes the VMs over without the control plane.
    ConfirmDown {
        /// Name or ID of the host
        host: String,
        /// Also fail over VMs that do not have high availability enabled; those without a replica
        /// start from their images. If the host returns, the old disks stay in the trash
        #[arg(long)]
        all: bool,
    },
    /// Set the BMC through which the other hosts of a site switch a host on and off
    ///
    /// Asks for the password, or reads it from standard input.
    #[command(after_help = "Examples:
  novacron host bmc h1 --ipmi 192.168.12.21 --user admin
  novacron host bmc h2 --redfish 192.168.12.22 --system 1 --user admin --insecure <password.txt")]
    Bmc(power::BmcArgs),
    /// Read or switch a host's power through its BMC; guests get no time to shut down
    Power(power::PowerArgs),
    /// Power a host off through its BMC, and fail over its HA VMs once the BMC confirms it
    Fence {
        /// Name or ID of the host
        host: String,
        /// Fence the host even if it is up and has VMs
        #[arg(long)]
        force: bool,
    },
    /// Cordon a host and migrate all its VMs to other hosts
    ///
    /// Running VMs are migrated live. The plan is printed first, and the drain does not start if
    /// any VM cannot be migrated. Repeat the command to resume an interrupted drain.
    #[command(after_help = "Examples:
  novacron host drain h1 --dry-run
  novacron host drain h1 --reason 'new disks'
  novacron operation cancel ID         # finish active migrations, start no new ones")]
    Drain {
        /// Name or ID of the host
        host: String,
        /// Record why the host is drained
        #[arg(long, default_value = "drained by an operator")]
        reason: String,
        /// Show where and how each VM would migrate, without migrating it
        #[arg(long, conflicts_with = "detach")]
        dry_run: bool,
        #[command(flatten)]
        options: drain::DrainOptions,
    },
    /// Start or end maintenance on a host
    #[command(after_help = "Examples:
  novacron host maintenance h1         # drain the host, so that it can be powered off
  novacron host maintenance h1 --end   # uncordon the host")]
    Maintenance {
        /// Name or ID of the host
        host: String,
        /// End maintenance and allow new VMs on the host
        #[arg(long, conflicts_with_all = ["detach", "parallel", "partial"])]
        end: bool,
        #[command(flatten)]
        options: drain::DrainOptions,
    },
    /// Move a host and its VMs to another site
    Move {
        /// Name or ID of the host
        host: String,
        /// Name of the site, or `default`
        #[arg(long)]
        site: Name,
    },
    /// Rename a host without affecting its VMs
    Rename {
        /// Name or ID of the host
        host: String,
        /// New name: lower-case letters, digits and inner hyphens
        name: Name,
    },
    /// Let a reinstalled or new machine take a host's place, and recover its VMs
    ///
    /// Prints a join token, unless the machine has rejoined already. Each VM whose disks it lacks
    /// then starts from its newest replica or backup. Make sure that the old machine stays off.
    Replace(replace::ReplaceArgs),
    /// Lock a stolen or compromised host out at once, and list the resources exposed to it
    ///
    /// Its HA VMs fail over as in a network partition. It keeps its other VMs until you replace or
    /// delete it. Repeat the command to see the list again.
    Revoke {
        /// Name or ID of the host
        host: String,
    },
    /// Remove an empty host and revoke its agent's certificate
    #[command(alias = "remove")]
    Delete {
        /// Name or ID of the host
        host: String,
        /// Remove a permanently lost host that still has VMs. HA VMs restart elsewhere; other VMs
        /// are kept stopped, without their disks
        #[arg(long)]
        lost: bool,
    },
    /// Read a host's systemd journal
    #[command(after_help = "Examples:
  novacron host logs h1 --unit novacron-agent --follow
  novacron host logs h1 --boot 1 --unit kernel --priority warning")]
    Logs {
        /// Name or ID of the host
        host: String,
        #[command(flatten)]
        args: logs::LogsArgs,
    },
    /// List a host's drives with their SMART health, its RAID arrays and its thin pools
    Disks {
        /// Name or ID of the host
        host: String,
    },
    /// Offer a host's USB devices, serial ports, drives and folders to projects
    #[command(subcommand)]
    Device(devices::DeviceCommand),
    /// List a host's NICs, and make bonds, VLANs and bridges of them
    #[command(subcommand)]
    Interface(interfaces::InterfaceCommand),
    /// List a host's libvirt domains that NovaCron does not manage
    Domains {
        /// Name or ID of the host
        host: String,
    },
    /// Chart a host's resource usage over time
    Metrics {
        /// Name or ID of the host
        host: String,
        #[command(flatten)]
        range: metrics::chart::ChartArgs,
    },
}

pub(crate) fn run(invocation: &Invocation, command: HostCommand) -> CliResult {
    // The image for a new cluster is made before there is a context.
    if let HostCommand::Image(args) = &command {
        return image::run(invocation, args);
    }
    let client = invocation.client()?;
    let path = |host: &str, suffix: &str| -> CliResult<String> {
        Ok(format!("/hosts/{}/{suffix}", resolve::find::<HostView>(client, host)?.view.meta.id))
    };
    let report = |host: JsonResponse<HostView>, state: &str| {
        invocation.output.print(&host.value, format!("{} is {state}\n", host.view.meta.name))
    };
    match command {
        HostCommand::List(scope) if scope.all_clusters => federated::hosts(invocation),
        HostCommand::List(_) => resource::list(invocation, "", list),
        HostCommand::Show { host } => resource::show(invocation, &host, show),
        HostCommand::Cordon { host, reason } => {
            report(client.post(&path(&host, "cordon")?, &CordonHost { reason })?, "cordoned")
        }
        HostCommand::Uncordon { host } | HostCommand::Maintenance { host, end: true, .. } => {
            report(client.post_empty(&path(&host, "uncordon")?)?, "uncordoned")
        }
        HostCommand::Credentials(args) => cloud::set_credentials(invocation, args),
        HostCommand::Rename { host, name } => report(
            client.post(&path(&host, "rename")?, &RenameHost { name })?,
            &format!("the new name of {host}"),
        ),
        HostCommand::Move { host, site } => {
            let before = resolve::find::<HostView>(client, &host)?.view;
            let former = site_of(&before).unwrap_or(DEFAULT_SITE);
            let moved = resource::edit_host_spec(client, &host, |_, spec| {
                spec.site = Some(site.clone());
                Ok(())
            })?;
            report(moved, &format!("in site {site}"))?;
            site_move::note_unprotected(invocation, former, site.as_str())
        }
        HostCommand::Image(_) => unreachable!("handled above"),
        HostCommand::Unclaimed => claim::list(invocation),
        HostCommand::Claim(args) => claim::run(invocation, args),
        HostCommand::Updates { host: None } => resource::list(invocation, "", updates::summaries),
        HostCommand::Updates { host: Some(host) } => {
            updates::show(invocation, &path(&host, "updates")?)
        }
        HostCommand::Replace(args) => replace::run(invocation, &args),
        HostCommand::Revoke { host } => {
            revoke::report(invocation, &client.post_empty(&path(&host, "revoke")?)?)
        }
        HostCommand::Bmc(args) => power::set_bmc(invocation, args),
        HostCommand::Power(args) => power::power(invocation, &args),
        HostCommand::Fence { host, force } => {
            report(power::fence(invocation, &host, force)?, "off; its HA VMs start elsewhere")
        }
        HostCommand::Label(args) => assign::label(invocation, &args),
        HostCommand::Projects(args) => assign::projects(invocation, &args),
        HostCommand::Taint(args) => rules::taint(invocation, args),
        HostCommand::Untaint { host, key } => rules::replace_taint(invocation, &host, &key, None),
        HostCommand::Drain { host, dry_run: true, options, .. } => {
            drain::plan(invocation, &host, &options)
        }
        HostCommand::Drain { host, reason, options, .. } => {
            drain::drain(invocation, &host, reason, &options)
        }
        HostCommand::Maintenance { host, options, .. } => {
            drain::drain(invocation, &host, "maintenance".to_owned(), &options)
        }
        HostCommand::ConfirmDown { host, all } => {
            let vms = if all { LostVms::All } else { LostVms::Protected };
            let recovery = cluster::recovery::find(client);
            let host =
                client.post::<HostView>(&path(&host, "confirm-down")?, &ConfirmDown { vms })?;
            let silent = recovery.map(|it| it.mode.map_or(it.awaited_hosts, |it| it.silent_hosts));
            if silent.is_some_and(|hosts| hosts.contains(&host.view.meta.name)) {
                return report(
                    host,
                    "down, but has not reported since the restore; its VMs wait for it, or for `novacron host delete --lost`",
                );
            }
            let which = if all { "all its running VMs" } else { "its HA VMs" };
            report(host, &format!("down; {which} start elsewhere"))
        }
        HostCommand::Delete { host, lost } => {
            let host = resolve::find::<HostView>(client, &host)?;
            let query = if lost { "?lost=true" } else { "" };
            client.delete(&format!("/hosts/{}{query}", host.view.meta.id))?;
            report(host, "removed")
        }
        HostCommand::Logs { host, args } => logs::run(invocation, &path(&host, "logs")?, &args),
        HostCommand::Disks { host } => drives::show(invocation, &path(&host, "disks")?),
        HostCommand::Interface(command) => interfaces::run(invocation, command),
        HostCommand::Device(command) => devices::run(invocation, command),
        HostCommand::Domains { host } => {
            let found = client.get::<Vec<DomainView>>(&path(&host, "domains")?)?;
            invocation.output.show(&found.value, || Ok(domains(invocation, &found.view)))
        }
        HostCommand::Metrics { host, range } => metrics::chart::host(invocation, &host, &range),
    }
}

pub(crate) fn tone(connectivity: Connectivity) -> Tone {
    match connectivity {
        Connectivity::Joining => Tone::Plain,
        Connectivity::Connected => Tone::Good,
        Connectivity::Disconnected => Tone::Warn,
        Connectivity::Down => Tone::Bad,
    }
}

/// Returns the host's state, its tone, and when it began.
fn state_of(host: &HostView) -> (String, Tone, UtcTime) {
    match host.revoked_at {
        Some(at) => ("revoked".to_owned(), Tone::Bad, at),
        None => (host.connectivity.to_string(), tone(host.connectivity), host.connectivity_since),
    }
}

/// Formats usage against capacity, such as `3/16`.
fn share(
    capacity: Option<&ResourceAmounts>,
    used: String,
    of: impl Fn(&ResourceAmounts) -> String,
) -> Cell {
    Cell::new(capacity.map_or(used.clone(), |capacity| format!("{used}/{}", of(capacity))))
}

/// Returns the host's site. A cloud host has none.
fn site_of(host: &HostView) -> Option<&str> {
    host.cloud.is_none().then(|| host.meta.labels.value(SITE_LABEL).unwrap_or(DEFAULT_SITE))
}

fn list(invocation: &Invocation, hosts: &[HostView]) -> String {
    const TITLES: &[&str] = &[
        "NAME", "STATE", ">SINCE", "CORDON", ">VMS", ">CPUS", ">MEMORY", ">DISK", "ID", "TAINTS",
        "SITE",
    ];
    let has_sites = hosts.iter().filter_map(site_of).any(|site| site != DEFAULT_SITE);
    let mut table = Table::new(if has_sites { TITLES } else { &TITLES[..TITLES.len() - 1] });
    for (host, id) in resolve::with_short_ids(hosts, |host| host.meta.id) {
        let (capacity, used) = (host.capacity.as_ref(), &host.allocated);
        let kind = match (&host.cloud, host.is_witness) {
            (Some(_), _) => " (cloud)",
            (None, true) => " (witness)",
            (None, false) => "",
        };
        let (state, tone, since) = state_of(host);
        let mut row = vec![
            Cell::new(&host.meta.name),
            Cell::toned(format!("{state}{kind}"), tone),
            Cell::new(age::since(since, invocation.now)),
            match (host.drain, &host.spec.cordon, host.vms) {
                (Some(_), ..) => Cell::toned("draining", Tone::Warn),
                (None, Some(_), 0) => Cell::toned("empty", Tone::Warn),
                (None, Some(_), _) => Cell::toned("cordoned", Tone::Warn),
                (None, None, _) => Cell::dim("-"),
            },
            Cell::new(host.vms),
            share(capacity, used.cpus.to_string(), |capacity| capacity.cpus.to_string()),
            share(capacity, used.memory.to_string(), |capacity| capacity.memory.to_string()),
            share(capacity, used.disk.to_string(), |capacity| capacity.disk.to_string()),
            Cell::dim(id),
            Cell::or_dash(rules::joined(&host.spec.taints)),
        ];
        row.extend(has_sites.then(|| Cell::or_dash(site_of(host))));
        table.row(row);
    }
    invocation
        .output
        .table_or(&table, "no hosts; to add one, run `novacron token create --role host`")
}

fn domains(invocation: &Invocation, domains: &[DomainView]) -> String {
    let mut table =
        Table::new(&["NAME", "STATE", ">CPUS", ">MEMORY", "DISKS", "BLOCKERS", "DROPPED", "ID"]);
    for domain in domains {
        let disks: Vec<&str> = domain.disks.iter().map(|disk| disk.file.as_str()).collect();
        table.row(vec![
            Cell::new(&domain.name),
            Cell::new(domain.state),
            Cell::new(domain.cpus),
            Cell::new(domain.memory),
            Cell::or_dash(Some(disks.join(", "))),
            match domain.blockers.is_empty() {
                true => Cell::toned("none", Tone::Good),
                false => Cell::toned(domain.blockers.join("; "), Tone::Warn),
            },
            Cell::or_dash(Some(domain.dropped.join("; "))),
            Cell::dim(domain.id),
        ]);
    }
    invocation.output.table_or(&table, "no unmanaged domains")
}

fn show(invocation: &Invocation, host: &HostView) -> String {
    let now = invocation.now;
    let mut fields = Fields::default();
    let (state, tone, since) = state_of(host);
    let state = format!("{state} for {}", age::since(since, now));
    let amounts =
        |of: &ResourceAmounts| format!("{} CPUs, {}, {} disk", of.cpus, of.memory, of.disk);
    let pool = |pool: &PoolView| format!("{}: {} of {} free", pool.name, pool.free, pool.capacity);
    let pools: Vec<String> = host.pools.iter().map(pool).collect();
    fields
        .push("name", Cell::new(&host.meta.name))
        .push("id", Cell::new(host.meta.id))
        .push("state", Cell::toned(state, tone))
        .push("cordon", Cell::or_dash(host.spec.cordon.as_ref()))
        .push("hypervisor", Cell::or_dash(host.hypervisor.as_ref()))
        .push("agent", Cell::or_dash(host.agent_version.as_ref()))
        .push("labels", Cell::or_dash(Some(&host.meta.labels)))
        .push("VMs", Cell::new(host.vms))
        .push("capacity", Cell::or_dash(host.capacity.as_ref().map(amounts)))
        .push("allocated", Cell::new(amounts(&host.allocated)))
        .push("free", Cell::new(amounts(&host.free)))
        .push("pools", Cell::or_dash(Some(pools.join(", "))))
        .push("joined", Cell::new(host.meta.created_at));
    if host.reported_labels.first_missing_in(&host.meta.labels).is_some() {
        fields.push("reported labels", Cell::new(&host.reported_labels));
    }
    if let Some(projects) = host.spec.projects.as_deref().and_then(rules::joined) {
        fields.push("projects", Cell::new(projects));
    }
    if host.can_encrypt {
        fields.push("encryption", Cell::new("available"));
    }
    if let Some(system) = &host.system {
        fields.push("system", Cell::new(format!("{}, Linux {}", system.release, system.kernel)));
        fields.push("updates", updates::pending(system));
    }
    if host.has_sealed_keys {
        fields.push("keys", Cell::new("sealed to the TPM"));
    }
    if let Some(taints) = rules::joined(&host.spec.taints) {
        fields.push("taints", Cell::new(taints));
    }
    if let Some(bmc) = &host.bmc {
        fields.push("BMC", Cell::new(format!("{} at {}", bmc.protocol, bmc.address)));
    }
    for (name, value) in cloud::host_fields(host) {
        fields.push(name, value);
    }
    if let Some(cpu) = host.cpu.as_ref().filter(|_| host.cloud.is_none()) {
        fields.push("CPU", Cell::new(format!("{}, {} threads", cpu.architecture, cpu.threads)));
    }
    for pool in &host.dedicated {
        let node = pool.node.map(|node| format!(" on node {node}")).unwrap_or_default();
        let text = format!("{}{node}: {} of {} free", pool.resource, pool.free, pool.total);
        fields.push("dedicated", Cell::new(text));
    }
    if let Some(platform) = &host.platform {
        push_platform(&mut fields, platform);
    }
    if let Some(all) = &host.networks {
        for (label, names) in [("bridges", &all.bridges), ("networks", &all.networks)] {
            let names = names
                .iter()
                .map(novacron_protocol::types::local_name::LocalName::as_str)
                .collect::<Vec<_>>()
                .join(", ");
            fields.push(label, Cell::or_dash(Some(names).filter(|names| !names.is_empty())));
        }
    }
    invocation.output.fields(&fields)
}

fn push_platform(fields: &mut Fields, platform: &HostPlatform) {
    let machines: Vec<_> = platform.machine_aliases.values().map(ToString::to_string).collect();
    let firmware = [
        platform.uefi.then(|| "UEFI".to_owned()),
        platform.secure_boot.map(|keys| format!("Secure Boot with {keys}")),
        platform.tpm.then(|| "TPM 2.0".to_owned()),
    ];
    let firmware: Vec<String> = firmware.into_iter().flatten().collect();
    fields
        .push("CPU vendor", Cell::or_dash(platform.cpu_vendor.as_ref()))
        .push("best CPU model", Cell::or_dash(platform.cpu_models.first()))
        .push("newest machines", Cell::or_dash(Some(machines.join(", "))))
        .push("firmware", Cell::or_dash(Some(firmware.join(", "))));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::{FakeAuthority, FakeResponse};
    use crate::commands::fixture::{self, invocation};
    use crate::testing::with_meta;
    use novacron_api::{Problem, ProblemCode};
    use serde_json::json;
    use std::sync::atomic::{AtomicBool, Ordering};

    pub(super) fn host_value(name: &str) -> serde_json::Value {
        serde_json::to_value(host(name, 1, "connected")).unwrap()
    }

    fn host(name: &str, id: u32, connectivity: &str) -> HostView {
        let amounts =
            |cpus: u32, gib: u64| json!({ "cpus": cpus, "memory": gib << 30, "disk": gib << 33 });
        let is_known = connectivity != "joining";
        serde_json::from_value(with_meta(json!({
            "id": format!("0192ab{id:02}-0000-7000-8000-000000000000"),
            "name": name,
            "connectivity": connectivity,
            "connectivity_since": "2026-11-21T08:37:00.000Z",
            "spec": { "cordon": is_known.then_some("new disks") },
            "agent_version": is_known.then_some("0.1.0"),
            "hypervisor": is_known.then_some("QEMU 7.2.0 via libvirt 9.0.0 (tcg)"),
            "capacity": is_known.then(|| amounts(16, 32)),
            "allocated": amounts(3, 2),
            "free": amounts(13, 30),
            "pools": [{ "name": "fast", "capacity": 100_u64 << 30, "free": 60_u64 << 30 }],
            "labels": { "zone": "a" },
            "vms": 2,
            "created_at": "2026-11-20T08:37:00.000Z",
            "etag": 9,
        })))
        .unwrap()
    }

    #[test]
    fn unmanaged_domains_are_listed_with_their_blockers() {
        let domain = |name: &str, blockers: &[&str]| {
            serde_json::from_value(json!({
                "id": "0192ab00-0000-7000-8000-000000000001", "name": name, "state": "running",
                "cpus": 2, "memory": 1_u64 << 30, "blockers": blockers, "dropped": ["hostdev"],
                "disks": [{ "device": "vda", "file": "/srv/mail.qcow2", "format": "qcow2" }],
            }))
            .unwrap()
        };
        let all = [domain("mail", &[]), domain("Old\u{1b}[2J One", &["sound", "tpm"])];
        insta::assert_snapshot!(domains(&invocation(), &all), @r"
        NAME            STATE    CPUS  MEMORY  DISKS            BLOCKERS    DROPPED  ID
        mail            running     2   1 GiB  /srv/mail.qcow2  none        hostdev  0192ab00-0000-7000-8000-000000000001
        Old\x1b[2J One  running     2   1 GiB  /srv/mail.qcow2  sound; tpm  hostdev  0192ab00-0000-7000-8000-000000000001
        ");
    }

    #[test]
    fn host_list_shows_connectivity_and_allocation() {
        let mut hosts =
            [host("h1", 1, "connected"), host("h2", 2, "disconnected"), host("h3", 3, "joining")];
        hosts[1].spec.taints =
            serde_json::from_value(json!([{ "key": "team", "value": "ml" }])).unwrap();
        insta::assert_snapshot!(list(&invocation(), &hosts), @r"
        NAME  STATE         SINCE  CORDON    VMS  CPUS        MEMORY            DISK  ID        TAINTS
        h1    connected        3m  cordoned    2  3/16  2 GiB/32 GiB  16 GiB/256 GiB  0192ab01  -
        h2    disconnected     3m  cordoned    2  3/16  2 GiB/32 GiB  16 GiB/256 GiB  0192ab02  team=ml
        h3    joining          3m  -           2     3         2 GiB          16 GiB  0192ab03  -
        ");
        insta::assert_snapshot!(show(&invocation(), &hosts[0]), @r"
        name:        h1
        id:          0192ab01-0000-7000-8000-000000000000
        state:       connected for 3m
        cordon:      new disks
        hypervisor:  QEMU 7.2.0 via libvirt 9.0.0 (tcg)
        agent:       0.1.0
        labels:      zone=a
        VMs:         2
        capacity:    16 CPUs, 32 GiB, 256 GiB disk
        allocated:   3 CPUs, 2 GiB, 16 GiB disk
        free:        13 CPUs, 30 GiB, 240 GiB disk
        pools:       fast: 60 GiB of 100 GiB free
        joined:      2026-11-20T08:37:00.000Z
        ");
    }

    #[test]
    fn host_list_names_sites_once_a_host_has_one() {
        let mut hosts = [host("h1", 1, "connected"), host("h2", 2, "connected")];
        hosts[1].meta.labels = serde_json::from_value(json!({ "site": "shop" })).unwrap();
        let text = list(&invocation(), &hosts);
        let last = Vec::from_iter(text.lines().filter_map(|it| it.split_whitespace().next_back()));
        assert_eq!(last, ["SITE", "default", "shop"]);
    }

    #[test]
    fn move_is_retried_and_keeps_a_concurrent_edit() {
        let authority = FakeAuthority::new();
        let has_changed = AtomicBool::new(false);
        let member = authority.member(move |_, request| {
            if request.method.as_str() == "PUT" && !has_changed.swap(true, Ordering::SeqCst) {
                let problem = Problem::new(ProblemCode::PreconditionFailed, "it has changed");
                return FakeResponse::problem(&problem);
            }
            let mut host = host_value("h2");
            if has_changed.load(Ordering::SeqCst) {
                host["spec"]["cordon"] = json!("new fan");
            }
            FakeResponse::json(200, &host)
        });
        let (text, outcome) = fixture::run(&authority, &[&member], "host move h2 --site shop");
        assert_eq!((text.as_str(), outcome), ("h2 is in site shop\n", Ok(())));
        let put = member.requests().into_iter().rfind(|request| request.method == "PUT").unwrap();
        assert_eq!(put.json()["spec"], json!({ "cordon": "new fan", "site": "shop" }));
    }
}
