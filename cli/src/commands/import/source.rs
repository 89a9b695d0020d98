//! `novacron import source` and `novacron import vms`: the servers to import from, and their VMs.

use std::fs;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use novacron_api::import::{ImportSourceView, SourceVmPage};
use novacron_api::resource::ResourceManifest;
use novacron_client::JsonResponse;
use novacron_protocol::import::source::{ImportSourceSpec, NoteKind, SourceKind, SourceVm};
use novacron_protocol::{ByteCount, Name};
use serde_json::json;

use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum SourceCommand {
    /// List the sources
    List,
    /// Show a source
    Show(SourceRef),
    /// Add a source, and check that a host can log in to it
    #[command(after_help = "Examples:
  novacron import source create vcenter vsphere vc.example.com --user import@vsphere.local --secret vcenter
  novacron import source create pve1 proxmox pve1.example.com --secret pve-key --known-hosts hosts.txt")]
    Create {
        /// Name of the new source
        name: Name,
        /// vsphere, libvirt or proxmox
        kind: SourceKind,
        /// HOST or HOST:PORT
        address: String,
        #[command(flatten)]
        settings: SourceSettings,
    },
    /// Change a source, and check that a host can log in to it
    Edit {
        #[command(flatten)]
        target: SourceRef,
        /// Connect to this HOST or HOST:PORT instead
        #[arg(long)]
        address: Option<String>,
        #[command(flatten)]
        settings: SourceSettings,
    },
    /// Forget a source; nothing changes on it
    Delete(SourceRef),
}

#[derive(Debug, Args)]
pub(crate) struct SourceRef {
    /// Name or ID of the source
    source: String,
}

#[derive(Debug, Args)]
pub(crate) struct SourceSettings {
    /// Log in as this user [default: root]
    #[arg(long)]
    user: Option<String>,
    /// Log in with this secret: vSphere's password, or an SSH private key
    #[arg(long)]
    secret: Option<Name>,
    /// Import to the hosts of this site [default: default]
    #[arg(long)]
    site: Option<Name>,
    /// Trust the SSH host keys in this file, as `ssh-keyscan` prints them
    #[arg(long, value_name = "FILE")]
    known_hosts: Option<PathBuf>,
    /// Trust only the certificate with this SHA-256 fingerprint
    #[arg(long, value_name = "HEX")]
    fingerprint: Option<String>,
    /// Trust the PEM certificates in this file instead of the system's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Use this libvirt connection on the source [default: qemu:///system]
    #[arg(long, value_name = "URI")]
    libvirt_uri: Option<String>,
    /// Have SSH compress the disks, for links below about 100 Mbit/s
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    compress: Option<bool>,
}

impl SourceSettings {
    fn apply(self, spec: ImportSourceSpec) -> CliResult<ImportSourceSpec> {
        let read = |path: &PathBuf| {
            fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))
        };
        Ok(ImportSourceSpec {
            user: self.user.unwrap_or(spec.user),
            secret: self.secret.or(spec.secret),
            site: self.site.unwrap_or(spec.site),
            known_hosts: self.known_hosts.as_ref().map_or(Ok(spec.known_hosts), read)?,
            fingerprint: self.fingerprint.unwrap_or(spec.fingerprint),
            ca_certificates: self.ca_file.as_ref().map_or(Ok(spec.ca_certificates), read)?,
            libvirt_uri: self.libvirt_uri.unwrap_or(spec.libvirt_uri),
            compress: self.compress.unwrap_or(spec.compress),
            ..spec
        })
    }
}

pub(super) fn run(invocation: &Invocation, command: SourceCommand) -> CliResult {
    let client = invocation.client()?;
    let source: JsonResponse<ImportSourceView> = match command {
        SourceCommand::List => return resource::list(invocation, "", list),
        SourceCommand::Show(target) => return resource::show(invocation, &target.source, show),
        SourceCommand::Delete(target) => {
            return resource::delete::<ImportSourceView>(invocation, &target.source);
        }
        SourceCommand::Create { name, kind, address, settings } => {
            let mut spec =
                settings.apply(ImportSourceSpec { kind, address, ..Default::default() })?;
            spec.project = invocation.project()?.unwrap_or(spec.project);
            client.post("/import-sources", &ResourceManifest::new(name, spec))?
        }
        SourceCommand::Edit { target, address, settings } => {
            let JsonResponse { value, view: ImportSourceView { meta, mut spec } } =
                resolve::find(client, &target.source)?;
            spec.address = address.unwrap_or(spec.address);
            let manifest = ResourceManifest {
                name: meta.name,
                labels: meta.labels,
                spec: settings.apply(spec)?,
            };
            let path = format!("/import-sources/{}", meta.id);
            resource::replace(client, &path, (&value, meta.etag), &manifest)?.json()?
        }
    };
    let (id, name) = (source.view.meta.id, &source.view.meta.name);
    // An offset beyond the end has the source count its VMs without describing any.
    let page = client.get::<SourceVmPage>(&format!("/import-sources/{id}/vms?offset={}", u32::MAX));
    let page = page.map_err(|error| {
        CliError::from(error).hint(format!(
            "the source is saved; change it with `novacron import source edit {name}`"
        ))
    })?;
    invocation
        .output
        .print(&source.value, format!("import source {name} has {} VM(s)\n", page.view.total))
}

fn list(invocation: &Invocation, sources: &[ImportSourceView]) -> String {
    let mut table = Table::new(&["NAME", "KIND", "ADDRESS", "USER", "SITE"]);
    for ImportSourceView { meta, spec } in sources {
        table.row(vec![
            Cell::new(&meta.name),
            Cell::new(spec.kind),
            Cell::new(&spec.address),
            Cell::new(&spec.user),
            Cell::new(&spec.site),
        ]);
    }
    invocation
        .output
        .table_or(&table, "no import sources; add one with `novacron import source create`")
}

fn show(invocation: &Invocation, ImportSourceView { meta, spec }: &ImportSourceView) -> String {
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&meta.name))
        .push("kind", Cell::new(spec.kind))
        .push("address", Cell::new(&spec.address))
        .push("user", Cell::new(&spec.user))
        .push("secret", Cell::or_dash(spec.secret.as_ref()))
        .push("project", Cell::new(&spec.project))
        .push("site", Cell::new(&spec.site))
        .push("fingerprint", Cell::or_dash(spec.pinned_fingerprint()));
    invocation.output.fields(&fields)
}

pub(super) fn list_vms(invocation: &Invocation, source: &str, only: Option<&str>) -> CliResult {
    let client = invocation.client()?;
    let id = resolve::find::<ImportSourceView>(client, source)?.view.meta.id;
    let (mut vms, mut next) = (Vec::new(), Some(0));
    while let Some(offset) = next.map(|offset: usize| offset.to_string()) {
        let query =
            resource::query(only.map(|vm| ("vm", vm)).into_iter().chain([("offset", &*offset)]));
        let page = client.get::<SourceVmPage>(&format!("/import-sources/{id}/vms{query}"))?.view;
        vms.extend(page.items);
        next = page.next_offset;
    }
    let text = match only {
        Some(name) if vms.is_empty() => {
            return Err(CliError::new(format!("import source {source} has no VM {name:?}")));
        }
        Some(_) => Vec::from_iter(vms.iter().map(|vm| show_vm(invocation, vm))).join("\n"),
        None => vm_table(invocation, &vms),
    };
    invocation.output.print(&json!(vms), text)
}

fn vm_table(invocation: &Invocation, vms: &[SourceVm]) -> String {
    let mut table =
        Table::new(&["NAME", "ID", "STATE", ">CPUS", ">MEMORY", ">DISKS", "NETWORKS", "IMPORT"]);
    for vm in vms {
        let networks = Vec::from_iter(vm.nics.iter().map(|nic| nic.network.as_str())).join(", ");
        table.row(vec![
            Cell::new(&vm.name),
            Cell::new(&vm.id),
            Cell::new(power_state(vm)),
            Cell::or_dash(vm.spec.as_ref().map(|spec| spec.cpus)),
            Cell::or_dash(vm.spec.as_ref().map(|spec| spec.memory)),
            Cell::new(ByteCount(
                vm.disks.iter().fold(0, |sum: u64, disk| sum.saturating_add(disk.size.0)),
            )),
            Cell::or_dash(Some(networks).filter(|it| !it.is_empty())),
            match vm.blockers() {
                Some(blockers) => Cell::toned(format!("blocked: {blockers}"), Tone::Bad),
                None => Cell::toned(format!("possible, {} note(s)", vm.notes.len()), Tone::Good),
            },
        ]);
    }
    invocation.output.table_or(&table, "the source has no VMs")
}

fn power_state(vm: &SourceVm) -> &'static str {
    if vm.is_running { "running" } else { "stopped" }
}

fn show_vm(invocation: &Invocation, vm: &SourceVm) -> String {
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&vm.name))
        .push("id", Cell::new(&vm.id))
        .push("state", Cell::new(power_state(vm)))
        .push("cpus", Cell::or_dash(vm.spec.as_ref().map(|spec| spec.cpus)))
        .push("memory", Cell::or_dash(vm.spec.as_ref().map(|spec| spec.memory)));
    for disk in &vm.disks {
        fields
            .push("disk", Cell::new(format!("{}: {} on {}", disk.device, disk.size, disk.storage)));
    }
    for nic in &vm.nics {
        let link = if nic.is_connected { "" } else { " (disconnected)" };
        fields.push("nic", Cell::new(format!("{}{link}", nic.network)));
    }
    for note in &vm.notes {
        let tone = if note.kind == NoteKind::Blocked { Tone::Bad } else { Tone::Warn };
        fields.push("note", Cell::toned(note, tone));
    }
    invocation.output.fields(&fields)
}
