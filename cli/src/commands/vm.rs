//! `novacron vm`: the machines themselves.

mod console;
mod disk;
mod edit;
mod screenshot;
mod snapshot;
mod spec_file;
mod view;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::host::{AdoptDomain, HostView};
use novacron_protocol::api::local::LocalRequest;
use novacron_protocol::api::migration::{MigrateVm, MigrationPlan, MigrationView};
use novacron_protocol::api::vm::{
    CloneVm, Explanation, StartChoice, StopChoice, StopVm, VmAccepted, VmDryRun, VmStatus, VmView,
};
use novacron_protocol::limits::{VCPUS_MAX, VCPUS_MIN};
use novacron_protocol::replica::Every;
use novacron_protocol::vm::{GuestIdentity, HaPolicy};
use novacron_protocol::{ByteCount, Labels, Millis, Name};
use serde_json::{Value, json};
use spec_file::SpecFile;

use super::metrics;
use crate::client::{Answer, Client, encode};
use crate::failure::Failure;
use crate::invocation::Invocation;
use crate::resolve;
use crate::wait::{self, Detach};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a VM, place it and start it
    #[command(after_help = "Examples:
  novacron vm create web1 --image debian --ssh-key ~/.ssh/id_ed25519.pub
  novacron vm create db1 --image debian --cpus 4 --memory 8GiB --disk 40GiB --host-label disk=nvme
  novacron vm create web1 --image debian --dry-run
  novacron vm create -f vm.toml          # `novacron vm edit` shows what such a file looks like")]
    Create(Box<Create>),
    /// Change what a VM should have, in your editor
    ///
    /// A running guest goes on as it is where a change needs a restart; the answer says which do.
    #[command(after_help = "Examples:
  novacron vm edit web1
  novacron vm edit web1 -f vm.toml --dry-run")]
    Edit(edit::Edit),
    /// Say what a file would create or change, and change nothing
    Plan {
        /// The VM as a file; its `name` says which
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
    },
    /// Create the VM of a file, or change it to be as the file says
    #[command(after_help = "Examples:
  novacron vm plan -f vm.toml
  novacron vm apply -f vm.toml")]
    Apply {
        /// The VM as a file; its `name` says which
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        detach: Detach,
    },
    /// Give a VM more or less of something
    #[command(after_help = "Examples:
  novacron vm resize web1 --cpus 4 --memory 8GiB")]
    Resize {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        sizes: edit::Sizes,
        #[command(flatten)]
        detach: Detach,
    },
    /// Make a VM like another one, which may run on meanwhile
    ///
    /// The new VM begins with what the other's disks hold at one moment, and shares nothing with it from then
    /// on. It has a name, network addresses and a cloud-init instance of its own, and is on the same host.
    #[command(after_help = "Examples:
  novacron vm clone web1 web2
  novacron vm clone db1 db1-test --stopped")]
    Clone {
        /// Name or id of the VM that is copied
        vm: String,
        /// Name of the new VM: lower-case letters, digits and inner hyphens
        name: Name,
        /// Do not start the new VM
        #[arg(long)]
        stopped: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Make a VM of a domain that somebody else has made, without touching it or its disks
    ///
    /// `novacron host domains` lists them. A guest that runs there runs on.
    #[command(after_help = "Examples:
  novacron vm adopt h1 mail
  novacron vm adopt h1 'Old Mail' --name mail")]
    Adopt {
        /// Name or id of the host
        host: String,
        /// Name or UUID of the domain
        domain: String,
        /// Name for the VM: lower-case letters, digits and inner hyphens [default: the domain's]
        #[arg(long)]
        name: Option<Name>,
        #[command(flatten)]
        detach: Detach,
    },
    /// List VMs
    #[command(after_help = "Examples:
  novacron vm list --state failed
  novacron vm list --host rack1-a --label tier=web -o yaml")]
    List(Filter),
    /// Show one VM: what it should be, and what was last seen of it
    Show {
        /// Name or id of the VM
        vm: String,
    },
    /// Start a VM
    Start {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Stop a VM: press its power button, and pull the cord when that does not help in time
    #[command(visible_alias = "shutdown")]
    Stop {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        stop: Halt,
    },
    /// Stop a VM and start it again
    Restart {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        stop: Halt,
    },
    /// Send a VM to another host, without stopping it if it runs
    ///
    /// Called off, or failed, it stays where it was.
    #[command(after_help = "Examples:
  novacron vm migrate web1
  novacron vm migrate web1 --to rack2-b --dry-run
  novacron vm migrate busy1 --slow-guest")]
    Migrate {
        /// Name or id of the VM
        vm: String,
        /// Name or id of the host [default: the one that suits it best]
        #[arg(long, value_name = "HOST")]
        to: Option<String>,
        /// Slow the guest down as much as it takes, when it writes faster than the link carries
        #[arg(long)]
        slow_guest: bool,
        /// Only measure for two seconds, and say how long it would take
        #[arg(long, conflicts_with = "detach")]
        dry_run: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Keep a VM in memory without executing
    Pause {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Let a paused VM go on, whoever has paused it
    Resume {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Press a VM's reset button: what it has not written to its disks is lost
    Reset {
        /// Name or id of the VM
        vm: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// What a VM was, and back to it
    #[command(subcommand)]
    Snapshot(snapshot::Verb),
    /// Disks of a VM, also of one that runs
    #[command(subcommand)]
    Disk(disk::Verb),
    /// Delete a VM and its disks
    #[command(after_help = "Examples:
  novacron vm delete web1
  novacron vm delete db1 --keep-disks    # `novacron volume list` shows them")]
    Delete {
        /// Name or id of the VM
        vm: String,
        /// Keep its disks as volumes on its host
        #[arg(long)]
        keep_disks: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Say why a VM is where it is, or why it waits: each host's reasons for and against
    Explain {
        /// Name or id of the VM
        vm: String,
    },
    /// Show what a VM uses now, and the shape of the last hour
    Metrics {
        /// Name or id of the VM
        vm: String,
    },
    /// Talk to a VM over its serial console; Ctrl-] leaves
    ///
    /// A console has one user: opening it takes it from whoever had it. Without a terminal, or with --tail,
    /// what the guest wrote last is printed; on a terminal, control characters are shown then and not
    /// obeyed, because the guest writes them.
    #[command(after_help = "Examples:
  novacron vm console web1
  novacron vm console web1 --tail 4KiB
  novacron vm console web1 --tail 256KiB --raw > web1.log")]
    Console(console::Console),
    /// Let VNC viewers on this machine see a VM's screen
    Vnc {
        /// Name or id of the VM
        vm: String,
        /// Port on this machine [default: a free one]
        #[arg(long, default_value = "0", hide_default_value = true)]
        port: u16,
    },
    /// Keep a picture of a VM's screen
    #[command(after_help = "Examples:
  novacron vm screenshot web1
  novacron vm screenshot web1 - | display")]
    Screenshot {
        /// Name or id of the VM
        vm: String,
        /// The picture, a PNG; `-` is standard output [default: VM.png]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the VM: lower-case letters, digits and inner hyphens
    #[arg(required_unless_present = "file")]
    name: Option<Name>,
    /// Name or id of the image it boots from
    #[arg(long, value_name = "IMAGE", required_unless_present = "file")]
    image: Option<String>,
    /// Virtual CPUs [default: 1]
    #[arg(long, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(i64::from(VCPUS_MIN)..=i64::from(VCPUS_MAX)))]
    cpus: Option<u32>,
    /// Memory, such as 512MiB or 2GiB [default: 512MiB]
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteCount>,
    /// Memory that it can grow to while it runs, kept free for it [default: --memory]
    #[arg(long, value_name = "SIZE")]
    memory_max: Option<ByteCount>,
    /// Size of the root disk, not below the image's [default: that of the image's disk]
    #[arg(long, value_name = "SIZE")]
    disk: Option<ByteCount>,
    /// Label of the VM; may be given again
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<String>,
    /// Label that a host must have to run it; may be given again
    #[arg(long = "host-label", value_name = "KEY=VALUE", value_parser = pair)]
    host_labels: Vec<String>,
    /// File with a public key that may log in, as in `authorized_keys`; may be given again
    #[arg(long = "ssh-key", value_name = "FILE")]
    ssh_keys: Vec<PathBuf>,
    /// File that cloud-init gets as user-data
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Start it on another host when its own is lost: anew from its image, or from a copy with --replicate
    #[arg(long)]
    ha: bool,
    /// How often its disks are copied to another host, such as 15m
    #[arg(long, value_name = "SPAN")]
    replicate: Option<Every>,
    /// The VM as a file, for all there is; options go before it
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Place it, and do not start it
    #[arg(long)]
    stopped: bool,
    /// Say where it would go, and change nothing
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    detach: Detach,
}

#[derive(Debug, Args)]
pub(crate) struct Filter {
    /// Only those on this host
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Only those in this state, such as running, failed or unknown
    #[arg(long)]
    state: Option<State>,
    /// Only those with this label; may be given again
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum State {
    Pending,
    Placed,
    Preparing,
    Stopped,
    Running,
    Paused,
    Stopping,
    Failed,
    Deleting,
    Unknown,
}

#[derive(Debug, Args)]
pub(crate) struct Halt {
    /// Pull the cord at once
    #[arg(long, conflicts_with = "within")]
    force: bool,
    /// How long the guest may take, up to 10m [default: 10s]
    #[arg(long, value_name = "SPAN")]
    within: Option<Millis>,
    #[command(flatten)]
    detach: Detach,
}

/// A label as it was typed; what a label may be is checked for all of them together.
fn pair(text: &str) -> Result<String, String> {
    Labels::from_pairs([text]).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

pub(crate) fn run(invocation: &Invocation, verb: Verb) -> Result<(), Failure> {
    let client = invocation.client()?;
    match verb {
        Verb::Create(create) => self::create(invocation, &client, *create),
        Verb::Edit(edit) => edit::edit(invocation, &client, &edit),
        Verb::Plan { file } => edit::apply(invocation, &client, &file, true, Detach::default()),
        Verb::Apply { file, detach } => edit::apply(invocation, &client, &file, false, detach),
        Verb::Resize { vm, sizes, detach } => {
            edit::resize(invocation, &client, &vm, &sizes, detach)
        }
        Verb::Clone { vm, name, stopped, detach } => {
            let vm = resolve::find::<VmView>(&client, &vm)?;
            let request = CloneVm { name: name.clone(), start: start_choice(stopped) };
            let accepted = client.post(&format!("/vms/{}/clone", vm.view.id), &request)?;
            see_through(invocation, &client, &name, accepted, detach)
        }
        Verb::Adopt { host, domain, name, detach } => {
            let host = resolve::find::<HostView>(&client, &host)?.view.id;
            let target = format!("/hosts/{host}/domains/{}/adopt", encode(&domain));
            let accepted: Answer<VmAccepted> = client.post(&target, &AdoptDomain { name })?;
            let name = accepted.view.vm.as_ref().map(|vm| vm.name.clone());
            let name = name.ok_or_else(|| Failure::new("the VM is gone already"))?;
            see_through(invocation, &client, &name, accepted, detach)
        }
        Verb::List(filter) => {
            let vms = client.list::<VmView>(&filter.target())?;
            invocation.output.show(&vms.value, || Ok(view::list(invocation, &vms.view)))
        }
        Verb::Show { vm } => {
            let mut vm = resolve::find::<VmView>(&client, &vm)?;
            let runs = vm.view.state == VmStatus::Running;
            // Most guests say nothing, and a VM can be shown without it.
            let guest = runs.then(|| client.get(&format!("/vms/{}/guest", vm.view.id)).ok());
            let guest: Option<Answer<GuestIdentity>> = guest.flatten();
            if let Some(guest) = &guest {
                vm.value["guest"] = guest.value.clone();
            }
            let guest = guest.map(|guest| guest.view).unwrap_or_default();
            if vm.view.migration.is_some()
                && let Ok(migration) = client.get(&format!("/vms/{}/migration", vm.view.id))
            {
                let migration: Answer<MigrationView> = migration;
                vm.value["migration"] = migration.value;
                vm.view.migration = Some(migration.view);
            }
            invocation.output.show(&vm.value, || Ok(view::show(invocation, &vm.view, &guest)))
        }
        Verb::Start { vm, detach } => {
            let change = |target: &str| client.post_empty(&format!("{target}/start"));
            self::change(invocation, &client, &vm, detach, change)
        }
        Verb::Stop { vm, stop } => {
            let change = |target: &str| client.post(&format!("{target}/stop"), &stop.request());
            self::change(invocation, &client, &vm, stop.detach, change)
        }
        Verb::Restart { vm, stop } => {
            let change = |target: &str| client.post(&format!("{target}/restart"), &stop.request());
            self::change(invocation, &client, &vm, stop.detach, change)
        }
        Verb::Migrate { vm, to, slow_guest, dry_run: true, .. } => {
            let vm = resolve::find::<VmView>(&client, &vm)?.view;
            let target = format!("/vms/{}/migrate?dry_run=true", vm.id);
            let plan: Answer<MigrationPlan> =
                client.post(&target, &MigrateVm { to, slow_guest })?;
            let people = || Ok(view::migration_plan(&vm.name, &plan.view));
            invocation.output.show(&plan.value, people)
        }
        Verb::Migrate { vm, to, slow_guest, detach, .. } => {
            let request = MigrateVm { to, slow_guest };
            let change = |target: &str| client.post(&format!("{target}/migrate"), &request);
            self::change(invocation, &client, &vm, detach, change)
        }
        Verb::Pause { vm, detach } => {
            let change = |target: &str| client.post_empty(&format!("{target}/pause"));
            self::change(invocation, &client, &vm, detach, change)
        }
        Verb::Resume { vm, detach } => {
            let change = |target: &str| client.post_empty(&format!("{target}/resume"));
            self::change(invocation, &client, &vm, detach, change)
        }
        Verb::Reset { vm, detach } => {
            let change = |target: &str| client.post_empty(&format!("{target}/reset"));
            self::change(invocation, &client, &vm, detach, change)
        }
        Verb::Snapshot(verb) => snapshot::run(invocation, &client, verb),
        Verb::Disk(verb) => disk::run(invocation, &client, verb),
        Verb::Delete { vm, keep_disks, detach } => {
            let query = if keep_disks { "?keep_disks=true" } else { "" };
            let change = |target: &str| client.delete(&format!("{target}{query}"))?.json();
            self::change(invocation, &client, &vm, detach, change)
        }
        Verb::Explain { vm } => {
            let vm = resolve::find::<VmView>(&client, &vm)?;
            let target = format!("/vms/{}/explain", vm.view.id);
            let explanation: Answer<Explanation> = client.get(&target)?;
            let people = || Ok(view::explain(invocation, &vm.view.name, &explanation.view));
            invocation.output.show(&explanation.value, people)
        }
        Verb::Metrics { vm } => metrics::vm(invocation, &client, &vm),
        Verb::Console(console) => console::console(invocation, &client, &console),
        Verb::Vnc { vm, port } => console::vnc(invocation, &client, &vm, port),
        Verb::Screenshot { vm, file } => screenshot::take(invocation, &client, &vm, file),
    }
}

impl Verb {
    /// The same for a host's agent, as far as that can do it, one after the other.
    pub(crate) fn local_requests(&self) -> Option<Vec<LocalRequest>> {
        let stop =
            |vm: &String, how: &Halt| LocalRequest::Stop { vm: vm.clone(), how: how.request() };
        Some(match self {
            Self::List(filter) if filter.is_empty() => vec![LocalRequest::List],
            Self::Start { vm, .. } => vec![LocalRequest::Start { vm: vm.clone() }],
            Self::Stop { vm, stop: how } => vec![stop(vm, how)],
            Self::Restart { vm, stop: how } => {
                vec![stop(vm, how), LocalRequest::Start { vm: vm.clone() }]
            }
            Self::Pause { vm, .. } => vec![LocalRequest::Pause { vm: vm.clone() }],
            Self::Resume { vm, .. } => vec![LocalRequest::Resume { vm: vm.clone() }],
            Self::Reset { vm, .. } => vec![LocalRequest::Reset { vm: vm.clone() }],
            Self::Console(console) => vec![console.local_request()],
            _ => return None,
        })
    }
}

impl Filter {
    fn is_empty(&self) -> bool {
        self.host.is_none() && self.state.is_none() && self.labels.is_empty()
    }

    fn target(&self) -> String {
        let state = self.state.as_ref().and_then(State::to_possible_value);
        let labels = self.labels.iter().map(|label| ("label", label.clone()));
        let query: Vec<String> = labels
            .chain(self.host.iter().map(|host| ("host", host.clone())))
            .chain(state.iter().map(|state| ("state", state.get_name().to_owned())))
            .map(|(key, value)| format!("{key}={}", encode(&value)))
            .collect();
        if query.is_empty() { "/vms".to_owned() } else { format!("/vms?{}", query.join("&")) }
    }
}

impl Halt {
    fn request(&self) -> StopVm {
        let mode = if self.force { StopChoice::Force } else { StopChoice::Graceful };
        StopVm { mode, within_ms: self.within }
    }
}

fn create(invocation: &Invocation, client: &Client, create: Create) -> Result<(), Failure> {
    let mut file = create.file.as_deref().map_or(Ok(SpecFile::default()), SpecFile::read)?;
    create.add_to(&mut file)?;
    let Some(name) = create.name.or(file.name.take()) else {
        return Err(Failure::new("the VM needs a name").hint("give it before -f, or in the file"));
    };
    file.complete(client)?;
    let start = start_choice(create.stopped);
    let request = json!({ "name": name, "spec": file.spec, "start": start });
    post(invocation, client, &name, &request, create.dry_run, create.detach)
}

/// Asks for a new VM.
fn post(
    invocation: &Invocation,
    client: &Client,
    name: &Name,
    request: &Value,
    dry_run: bool,
    detach: Detach,
) -> Result<(), Failure> {
    if dry_run {
        let run: Answer<VmDryRun> = client.post("/vms?dry_run=true", request)?;
        let people = || Ok(view::dry_run(invocation, name, &run.view));
        return invocation.output.show(&run.value, people);
    }
    let accepted: Answer<VmAccepted> = client.post("/vms", request)?;
    see_through(invocation, client, name, accepted, detach)
}

const fn start_choice(stopped: bool) -> StartChoice {
    if stopped { StartChoice::LeaveStopped } else { StartChoice::Start }
}

impl Create {
    /// Puts what was given as options into `file`.
    fn add_to(&self, file: &mut SpecFile) -> Result<(), Failure> {
        let spec = &mut file.spec;
        let mut set = |field: &str, value: Option<Value>| {
            spec.extend(value.map(|value| (field.to_owned(), value)));
        };
        set("image", self.image.clone().map(Value::from));
        set("cpus", self.cpus.map(Value::from));
        set("memory", self.memory.map(|memory| memory.0.into()));
        set("memory_max", self.memory_max.map(|memory| memory.0.into()));
        set("disk", self.disk.map(|disk| disk.0.into()));
        let pairs = [
            ("labels", "--label", &self.labels),
            ("host_labels", "--host-label", &self.host_labels),
        ];
        for (field, option, pairs) in pairs {
            if !pairs.is_empty() {
                let labels = Labels::from_pairs(pairs.iter().map(String::as_str))
                    .map_err(|error| Failure::new(format!("{option}: {error}")))?;
                set(field, Some(json!(labels)));
            }
        }
        let cloud_init = spec.get("cloud_init").cloned().unwrap_or_else(|| json!({}));
        let Value::Object(mut cloud_init) = cloud_init else {
            return Err(Failure::new("cloud_init must be a table"));
        };
        if !self.ssh_keys.is_empty() {
            let keys: Result<Vec<String>, Failure> =
                self.ssh_keys.iter().map(|path| read_text(path)).collect();
            let lines = keys?.concat();
            let lines = lines.lines().map(str::trim).filter(|line| !line.is_empty());
            cloud_init.insert("ssh_keys".to_owned(), lines.collect());
        }
        if let Some(path) = &self.user_data {
            cloud_init.insert("user_data".to_owned(), read_text(path)?.into());
        }
        if self.ha {
            spec.insert("ha".to_owned(), HaPolicy::Restart.as_str().into());
        }
        if let Some(every) = self.replicate {
            spec.insert("replicate".to_owned(), every.to_string().into());
        }
        if !cloud_init.is_empty() {
            spec.insert("cloud_init".to_owned(), cloud_init.into());
        }
        Ok(())
    }
}

fn read_text(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path)
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))
}

/// Resolves a VM, asks for a change of it, and sees that through.
fn change(
    invocation: &Invocation,
    client: &Client,
    vm: &str,
    detach: Detach,
    ask: impl FnOnce(&str) -> Result<Answer<VmAccepted>, crate::client::ClientError>,
) -> Result<(), Failure> {
    let vm = resolve::find::<VmView>(client, vm)?;
    let accepted = ask(&format!("/vms/{}", vm.view.id))?;
    see_through(invocation, client, &vm.view.name, accepted, detach)
}

fn see_through(
    invocation: &Invocation,
    client: &Client,
    name: &Name,
    accepted: Answer<VmAccepted>,
    detach: Detach,
) -> Result<(), Failure> {
    let operation = wait::part(&accepted.value, accepted.view.operation);
    wait::conclude(invocation, client, operation, detach, |operation| {
        let took = invocation.took();
        match client.get::<VmView>(&format!("/vms/{}", encode(&operation.subject.id))) {
            Ok(vm) => Ok(format!("{} ({took})\n", view::sentence(&vm.view))),
            Err(error) if error.is(ProblemCode::NotFound) => {
                Ok(format!("{name} is deleted ({took})\n"))
            }
            Err(error) => Err(error.into()),
        }
    })
}
