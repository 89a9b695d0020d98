//! `novacron pool`: manages storage pools.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use novacron_api::host::HostView;
use novacron_api::pool::StoragePoolView;
use novacron_api::resource::ResourceManifest;
use novacron_client::{ApiRequest, Client, JsonResponse};
use novacron_protocol::storage::drive::{FORMAT_TIMEOUT, FormatDrives, Redundancy};
use novacron_protocol::storage::pool::{
    DiskCache, NFS_MOUNT_ROOT, NfsExport, NfsVersion, PoolBackend, PoolHealth, PoolSecret,
    PoolSettings, PoolState, UNFORMATTED,
};
use novacron_protocol::{ClusterId, Labels, LocalName, Name};

use crate::commands::resource::with_site;
use crate::commands::resource::{self, parse_label};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table};
use crate::{output, resolve};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `pool create` waits for the hosts to check the pool.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum PoolCommand {
    /// Create a pool and wait until the hosts have checked it
    #[command(after_help = "Examples:
  novacron pool create fast --dir /var/lib/novacron/pools/fast --host-label disk=nvme
  novacron pool create local --lvm-thin novacron/data
  novacron pool create tank --zfs tank/vms
  novacron pool create nas --nfs nas.example.com:/vms
  novacron pool create vault --nfs nas.example.com:/vault --site office --passphrase-file vault.passphrase
  novacron pool create cephfs --shared /mnt/cephfs/vms
  novacron pool create ceph --rbd vms --monitor 10.0.0.5 --user novacron --key-file ceph.key
  novacron pool create san --iscsi iqn.2001-04.com.example:vms/1 --portal 10.0.1.5 --portal 10.0.2.5
  novacron pool create fc --shared-device /dev/disk/by-id/wwn-0x600a098038303053")]
    Create(Box<CreateArgs>),
    /// Make the storage of an LVM-thin or ZFS pool on one host from whole drives, or that of a new SAN
    /// pool from its device
    #[command(after_help = "Examples:
  novacron pool format local --host h1 --drive sdb --drive sdc
  novacron pool format tank --host h1 --drive nvme1n1 --erase S5GXNF0R123456")]
    Format(FormatArgs),
    /// Change a pool's hosts, projects, overcommit, cache mode, addresses or credentials
    Edit(Box<EditArgs>),
    /// List pools
    List,
    /// Show a pool and the hosts that cannot use it
    Show {
        /// Name or ID of the pool
        pool: String,
    },
    /// Remove an unused pool from the cluster, without deleting any data
    Delete {
        /// Name or ID of the pool
        pool: String,
    },
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("backend").required(true))]
pub(crate) struct CreateArgs {
    /// Name for the pool: lower-case letters, digits and inner hyphens
    name: Name,
    /// Use this directory, which is separate on each host
    #[arg(long = "dir", value_name = "DIR", group = "backend")]
    local_dir: Option<String>,
    /// Use this directory, which all hosts have mounted from the same storage
    #[arg(long, value_name = "DIR", group = "backend")]
    shared: Option<String>,
    /// Have the hosts mount this NFS export
    #[arg(long, value_name = "SERVER:/PATH", group = "backend")]
    nfs: Option<String>,
    /// Use this version of NFS, and not the server's newest
    #[arg(long, value_name = "4.1|4.2", conflicts_with_all = ["local_dir", "shared", "lvm_thin", "zfs", "rbd", "iscsi", "nvme_tcp", "shared_device"])]
    nfs_version: Option<NfsVersion>,
    /// Use this LVM thin pool, which is separate on each host
    #[arg(long, value_name = "VG/POOL", group = "backend", value_parser = parse_lvm_thin)]
    lvm_thin: Option<PoolBackend>,
    /// Use this ZFS dataset, which is separate on each host
    #[arg(long, value_name = "DATASET", group = "backend")]
    zfs: Option<String>,
    /// Use this Ceph pool
    #[arg(long, value_name = "CEPH_POOL", group = "backend")]
    #[arg(requires_all = ["monitors", "user", "key_file"])]
    rbd: Option<LocalName>,
    /// Have the hosts log in to this iSCSI target, and share the LUN
    #[arg(long, value_name = "IQN/LUN", group = "backend", requires = "portals", value_parser = parse_iscsi)]
    iscsi: Option<PoolBackend>,
    /// Have the hosts connect to this NVMe/TCP subsystem, and share the namespace
    #[arg(long, value_name = "NQN/NAMESPACE", group = "backend", requires = "portals", value_parser = parse_nvme)]
    nvme_tcp: Option<PoolBackend>,
    /// Share this device in /dev/disk/by-id, which all hosts already see, such as a Fibre Channel LUN
    #[arg(long, value_name = "LINK", group = "backend")]
    shared_device: Option<String>,
    #[command(flatten)]
    settings: SettingsArgs,
}

fn parse_lvm_thin(text: &str) -> Result<PoolBackend, String> {
    let (group, pool) = text.split_once('/').ok_or("must have the form VG/POOL")?;
    let parse = |name: &str| name.parse::<LocalName>().map_err(|error| error.to_string());
    Ok(PoolBackend::LvmThin { volume_group: parse(group)?, thin_pool: parse(pool)? })
}

fn parse_iscsi(text: &str) -> Result<PoolBackend, String> {
    let (target, lun) = split_number(text).ok_or("must have the form IQN/LUN")?;
    Ok(PoolBackend::Iscsi { portals: Vec::new(), target, lun, user: None })
}

fn parse_nvme(text: &str) -> Result<PoolBackend, String> {
    let (subsystem, namespace) = split_number(text).ok_or("must have the form NQN/NAMESPACE")?;
    Ok(PoolBackend::NvmeTcp { portals: Vec::new(), subsystem, namespace })
}

fn split_number<T: std::str::FromStr>(text: &str) -> Option<(String, T)> {
    let (name, number) = text.rsplit_once('/')?;
    Some((name.to_owned(), number.parse().ok()?))
}

#[derive(Debug, clap::Args)]
pub(crate) struct FormatArgs {
    /// Name or ID of the pool
    pool: String,
    /// Format drives of this host
    #[arg(long)]
    host: String,
    /// Use the drive with this name or serial number, as `host disks` lists it (repeatable)
    #[arg(long = "drive", value_name = "DRIVE")]
    drives: Vec<String>,
    /// Survive failed drives this way: none, mirror, parity or double-parity [default: none for one
    /// drive, mirror for an even number, otherwise parity]
    #[arg(long, value_name = "KIND")]
    redundancy: Option<Redundancy>,
    /// Destroy the data on the drive with this serial number, or this name if it has none (repeatable)
    #[arg(long, value_name = "SERIAL")]
    erase: Vec<String>,
    /// Encrypt the pool with the host's key, as a site with encryption always does
    #[arg(long)]
    encrypt: bool,
    /// Add the drives to the volume group of an existing LVM pool, such as to replace a failed one
    #[arg(long, conflicts_with_all = ["encrypt", "redundancy"])]
    add: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EditArgs {
    /// Name or ID of the pool
    pool: String,
    #[command(flatten)]
    settings: SettingsArgs,
    /// Put the pool on all hosts
    #[arg(long, conflicts_with_all = ["host_labels", "site"])]
    all_hosts: bool,
    /// Allow all projects
    #[arg(long, conflicts_with = "projects")]
    allow_all: bool,
}

#[derive(Debug, clap::Args)]
struct SettingsArgs {
    /// Connect to this Ceph monitor (repeatable)
    #[arg(long = "monitor", value_name = "HOST[:PORT]")]
    monitors: Vec<String>,
    /// Connect to this address of an iSCSI or NVMe/TCP target (repeatable, once for each path)
    #[arg(long = "portal", value_name = "IP[:PORT]")]
    portals: Vec<String>,
    /// Connect as this CHAP user, or this Ceph user without `client.`
    #[arg(long, value_name = "USER")]
    user: Option<LocalName>,
    /// Read the Ceph user's key, the CHAP password or the NVMe host key from this file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Encrypt a new shared pool with the random passphrase in this file, of which you should keep a copy
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Use shared storage that the cluster with this ID has used, whose hosts then stop using it
    #[arg(long, value_name = "CLUSTER_ID")]
    take_over: Option<ClusterId>,
    /// Put the pool only on hosts with this label (repeatable)
    #[arg(long = "host-label", value_name = "KEY=VALUE", value_parser = parse_label)]
    host_labels: Vec<String>,
    /// Put the pool only on the hosts of this site
    #[arg(long)]
    site: Option<Name>,
    /// Allow only this project to use the pool (repeatable)
    #[arg(long = "allow-project", value_name = "PROJECT")]
    projects: Vec<Name>,
    /// Accept disks up to this percentage of a shared pool's capacity [default: 100]
    #[arg(long, value_name = "PERCENT")]
    overcommit: Option<u32>,
    /// Use this cache mode for disks that set auto: auto, none, writeback, writethrough or directsync
    /// [default: auto]
    #[arg(long, value_name = "MODE")]
    cache: Option<DiskCache>,
}

impl SettingsArgs {
    fn apply(self, mut spec: PoolSettings) -> CliResult<PoolSettings> {
        match (&mut spec.backend, self.monitors) {
            (_, new) if new.is_empty() => {}
            (PoolBackend::Rbd { monitors, .. }, new) => *monitors = new,
            _ => return Err(CliError::new("--monitor applies only to Ceph pools")),
        }
        match (&mut spec.backend, self.portals) {
            (_, new) if new.is_empty() => {}
            (PoolBackend::Iscsi { portals, .. } | PoolBackend::NvmeTcp { portals, .. }, new) => {
                *portals = new;
            }
            _ => return Err(CliError::new("--portal applies only to iSCSI and NVMe/TCP pools")),
        }
        match (&mut spec.backend, self.user) {
            (_, None) => {}
            (PoolBackend::Rbd { user, .. }, Some(new)) => *user = new,
            (PoolBackend::Iscsi { user, .. }, new) => *user = new,
            _ => return Err(CliError::new("--user applies only to Ceph and iSCSI pools")),
        }
        spec.key = self.key_file.as_deref().map(read_secret).transpose()?;
        spec.passphrase = self.passphrase_file.as_deref().map(read_secret).transpose()?;
        let host_labels = with_site(&self.host_labels, self.site.as_ref());
        if !host_labels.is_empty() {
            spec.host_labels = Labels::from_pairs(host_labels.iter().map(String::as_str))
                .map_err(|error| CliError::new(format!("--host-label: {error}")))?;
        }
        if !self.projects.is_empty() {
            spec.projects = self.projects;
        }
        spec.take_over_from = self.take_over.or(spec.take_over_from);
        spec.cache = self.cache.unwrap_or(spec.cache);
        spec.overcommit_percent = self.overcommit.or(spec.overcommit_percent);
        Ok(spec)
    }
}

fn read_secret(path: &Path) -> CliResult<PoolSecret> {
    let text = fs::read_to_string(path)
        .map_err(|error| CliError::new(format!("cannot read {}: {error}", path.display())))?;
    Ok(PoolSecret(text.trim().to_owned()))
}

pub(crate) fn run(invocation: &Invocation, command: PoolCommand) -> CliResult {
    match command {
        PoolCommand::Create(args) => create(invocation, *args),
        PoolCommand::Format(args) => format(invocation, args),
        PoolCommand::Edit(args) => edit(invocation, *args),
        PoolCommand::List => resource::list(invocation, "", list),
        PoolCommand::Show { pool } => resource::show(invocation, &pool, show),
        PoolCommand::Delete { pool } => resource::delete::<StoragePoolView>(invocation, &pool),
    }
}

fn create(invocation: &Invocation, args: CreateArgs) -> CliResult {
    let CreateArgs { name, local_dir, shared, nfs, nfs_version, zfs, rbd, settings, .. } = args;
    let nfs = nfs.map(|source| NfsExport { source, version: nfs_version });
    let shared = shared.or(nfs.as_ref().map(|_| format!("{NFS_MOUNT_ROOT}{name}")));
    let rbd = rbd.zip(settings.user.clone());
    let backend = args
        .lvm_thin
        .or(args.iscsi)
        .or(args.nvme_tcp)
        .or(args.shared_device.map(|device| PoolBackend::SharedDevice { device }))
        .or(zfs.map(|dataset| PoolBackend::Zfs { dataset }))
        .or(rbd.map(|(pool, user)| PoolBackend::Rbd { monitors: Vec::new(), pool, user }))
        .or(shared.map(|path| PoolBackend::SharedDirectory { path }))
        .unwrap_or(PoolBackend::LocalDirectory { path: local_dir.unwrap_or_default() });
    let spec = settings.apply(PoolSettings { nfs, ..PoolSettings::new(backend) })?;
    let manifest = ResourceManifest::new(name.clone(), spec);
    let client = invocation.client()?;
    let mut pool = await_check(client, client.post("/pools", &manifest)?)?;
    if let Some(host) = pool
        .view
        .problems
        .iter()
        .find(|it| it.message.ends_with(UNFORMATTED))
        .map(|it| it.host.clone())
    {
        let request = FormatDrives::new(name.clone());
        let formatted = format_on(client, host.id, pool.view.meta.id, &request).map_err(|error| {
            error.hint(format!("pool {name} is created; finish it with `novacron pool format {name} --host {}`", host.name))
        })?;
        pool = await_check(client, formatted)?;
    }
    let StoragePoolView { hosts, hosts_ready, problems, .. } = &pool.view;
    let problems: Vec<String> =
        problems.iter().map(|it| format!("host {}: {}", it.host.name, it.message)).collect();
    // The storage of such a pool is normally made afterwards.
    let awaits_drives = manifest.spec.backend.is_made_of_drives() && !problems.is_empty();
    if let (0, Some(first), false) = (*hosts_ready, problems.first(), awaits_drives) {
        let error =
            CliError::new(format!("pool {name} is created, but no host can use it: {first}"));
        return Err(error.hint(format!("the hosts keep trying; see `novacron pool show {name}`")));
    }
    output::warn(problems);
    let mut text = format!("pool {name} is created; {hosts_ready} of {hosts} host(s) can use it\n");
    if awaits_drives {
        text += &format!(
            "make its storage with `novacron pool format {name} --host HOST --drive DRIVE`\n"
        );
    }
    invocation.output.print(&pool.value, text)
}

fn format(invocation: &Invocation, args: FormatArgs) -> CliResult {
    let (client, FormatArgs { pool, host, drives, redundancy, erase, encrypt, add }) =
        (invocation.client()?, args);
    let pool = resolve::find::<StoragePoolView>(client, &pool)?.view.meta;
    let host = resolve::find::<HostView>(client, &host)?.view.meta;
    let body = FormatDrives {
        drives,
        redundancy,
        erase,
        encrypt,
        add,
        ..FormatDrives::new(pool.name.clone())
    };
    let found = format_on(client, host.id, pool.id, &body)?;
    let (pool, host, redundancy) = (pool.name, host.name, body.redundancy());
    let text = match &found.view.spec.backend {
        PoolBackend::LvmThin { volume_group, .. } if add => {
            format!("the drives are in the volume group {volume_group} of host {host}\n")
        }
        backend if backend.is_san() || body.drives.is_empty() => {
            format!("pool {pool} is formatted\n")
        }
        _ => format!("host {host} has pool {pool}, with redundancy {redundancy}\n"),
    };
    invocation.output.print(&found.value, text)
}

/// Has `host` format the storage of `pool`, and waits until it can use the pool.
fn format_on(
    client: &Client,
    host: impl Display,
    pool: impl Display,
    body: &FormatDrives,
) -> CliResult<JsonResponse<StoragePoolView>> {
    let request = ApiRequest::post_json(&format!("/hosts/{host}/disks/format"), body);
    client.execute(&request.extend_timeout(FORMAT_TIMEOUT))?;
    let started = Instant::now();
    loop {
        let found = client.get::<StoragePoolView>(&format!("/pools/{pool}"))?;
        match found.view.problems.iter().find(|it| it.host.id.to_string() == host.to_string()) {
            Some(_) if started.elapsed() < CHECK_TIMEOUT => thread::sleep(10 * POLL_INTERVAL),
            Some(problem) => {
                return Err(CliError::new(format!(
                    "the drives are formatted, but host {} cannot use pool {}: {}",
                    problem.host.name, body.pool, problem.message
                )));
            }
            None => return Ok(found),
        }
    }
}

/// Waits a limited time for the hosts to check a new pool, before which they cannot use it.
pub(in crate::commands) fn await_check(
    client: &Client,
    mut pool: JsonResponse<StoragePoolView>,
) -> CliResult<JsonResponse<StoragePoolView>> {
    let started = Instant::now();
    while is_being_checked(&pool.view) && started.elapsed() < CHECK_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
        pool = client.get(&format!("/pools/{}", pool.view.meta.id))?;
    }
    Ok(pool)
}

fn is_being_checked(pool: &StoragePoolView) -> bool {
    let is_unmeasured = pool.spec.backend.is_shared() && pool.free.is_none();
    let has_pending_host = pool.problems.iter().any(|it| it.health == PoolHealth::Pending);
    pool.state != PoolState::Unavailable && (is_unmeasured || has_pending_host)
}

fn edit(invocation: &Invocation, args: EditArgs) -> CliResult {
    let client = invocation.client()?;
    let found = resolve::find::<StoragePoolView>(client, &args.pool)?;
    let StoragePoolView { meta, mut spec, .. } = found.view;
    if args.all_hosts {
        spec.host_labels = Labels::default();
    }
    if args.allow_all {
        spec.projects.clear();
    }
    let spec = args.settings.apply(spec)?;
    let body = ResourceManifest { name: meta.name, labels: meta.labels, spec };
    let (path, read) = (format!("/pools/{}", meta.id), (&found.value, meta.etag));
    let pool = resource::replace(client, &path, read, &body)?.json::<StoragePoolView>()?;
    invocation.output.print(&pool.value, format!("pool {} is updated\n", body.name))
}

fn list(invocation: &Invocation, pools: &[StoragePoolView]) -> String {
    let mut table = Table::new(&[
        "NAME",
        "TYPE",
        "STATE",
        ">HOSTS",
        ">VMS",
        ">ALLOCATED",
        ">CAPACITY",
        "FENCES",
    ]);
    for pool in pools {
        table.row(vec![
            Cell::new(&pool.meta.name),
            Cell::new(pool.spec.backend.kind()),
            Cell::new(pool.state),
            Cell::new(format!("{}/{}", pool.hosts_ready, pool.hosts)),
            Cell::new(pool.vms),
            Cell::new(pool.allocated),
            Cell::new(pool.capacity),
            Cell::new(if pool.fences { "yes" } else { "no" }),
        ]);
    }
    invocation.output.table_or(&table, "no pools")
}

fn show(invocation: &Invocation, pool: &StoragePoolView) -> String {
    let spec = &pool.spec;
    let projects = spec.projects.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&pool.meta.name))
        .push("id", Cell::new(pool.meta.id))
        .push("type", Cell::new(spec.backend.kind()))
        .push("location", Cell::new(&spec.backend))
        .push("state", Cell::new(pool.state))
        .push("hosts", Cell::new(format!("{} of {} ready", pool.hosts_ready, pool.hosts)))
        .push("host labels", Cell::or_dash(Some(&spec.host_labels).filter(|it| !it.is_empty())))
        .push("projects", Cell::new(if projects.is_empty() { "all" } else { &projects }))
        .push("vms", Cell::new(pool.vms))
        .push("cache", Cell::new(<&str>::from(spec.cache)))
        .push("allocated", Cell::new(pool.allocated))
        .push("capacity", Cell::new(pool.capacity));
    if spec.passphrase.is_some() {
        fields.push("encryption", Cell::new("on"));
    } else if pool.hosts_encrypting > 0 {
        let text = format!("available on {} of {} hosts", pool.hosts_encrypting, pool.hosts);
        fields.push("encryption", Cell::new(text));
    }
    if let Some(export) = &spec.nfs {
        fields.push("NFS export", Cell::new(&export.source));
    }
    if spec.backend.is_shared() {
        fields
            .push("free", Cell::or_dash(pool.free))
            .push("overcommit", Cell::or_dash(spec.overcommit_percent.map(|it| format!("{it} %"))))
            .push("fences", Cell::new(if pool.fences { "yes" } else { "no" }))
            .push("manager", Cell::or_dash(pool.manager.as_ref().map(|host| &host.name)))
            .push("pending removals", Cell::new(pool.pending_removals));
    }
    let mut table = Table::new(&["HOST", "HEALTH", "PROBLEM"]);
    for it in &pool.problems {
        table.row(vec![Cell::new(&it.host.name), Cell::new(it.health), Cell::new(&it.message)]);
    }
    let output = &invocation.output;
    format!("{}\n{}", output.fields(&fields), output.table_or(&table, "no host reports a problem"))
}
