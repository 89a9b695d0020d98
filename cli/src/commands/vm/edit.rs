//! `novacron vm edit` and `vm resize`: update a VM's spec.

use std::env;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use novacron_api::ProblemCode;
use novacron_api::resource::{SpecChange, UpdatePlan};
use novacron_api::vm::{VmAccepted, VmView};
use novacron_client::{ApiRequest, Client, JsonResponse, RawResponse};
use novacron_protocol::vm::ChangeEffect;
use novacron_protocol::{ByteCount, Name};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::spec_file::{SpecFile, complete_spec};
use super::view;
use crate::error::{CliError, CliResult};
use crate::interrupt::IgnoreInterrupt;
use crate::invocation::Invocation;
use crate::wait::{self, Detach};
use crate::{output, resolve};

#[derive(Debug, Args)]
pub(crate) struct EditArgs {
    /// Name or ID of the VM
    vm: String,
    /// Read the new spec from this file instead of opening an editor
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Show the changes without applying them
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    detach: Detach,
}

#[derive(Debug, Args)]
#[group(id = "sizes", required = true, multiple = true)]
pub(crate) struct ResizeArgs {
    /// Set the number of virtual CPUs
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    cpus: Option<u32>,
    /// Set the memory size, such as 512MiB or 2GiB
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteCount>,
    /// Set the size to which memory can grow while the VM runs; takes effect at the VM's next start
    #[arg(long, value_name = "SIZE")]
    memory_max: Option<ByteCount>,
    /// Like --memory-max, but by hotplug and without reserving the memory
    #[arg(long, value_name = "SIZE", conflicts_with = "memory_max")]
    memory_hotplug_max: Option<ByteCount>,
    /// Grow the root disk to this size
    #[arg(long, value_name = "SIZE")]
    disk: Option<ByteCount>,
}

pub(super) fn edit(invocation: &Invocation, edit: &EditArgs) -> CliResult {
    let client = invocation.client()?;
    let read = resolve::find::<VmView>(client, &edit.vm)?;
    let (mut file, editor_file) = match &edit.file {
        Some(path) => (SpecFile::read(path)?, None),
        None => {
            let editor_file = EditorFile::new(&read.view.meta.name, &read.value["spec"], client)?;
            if !editor_file.edit()? {
                let render = || Ok(format!("{} is unchanged\n", read.view.meta.name));
                return invocation.output.show(&read.value, render);
            }
            (
                SpecFile::read(&editor_file.path).map_err(|error| editor_file.keep(error))?,
                Some(editor_file),
            )
        }
    };
    let mut replace = || {
        if let Some(other) = file.name.as_ref().filter(|name| **name != read.view.meta.name) {
            let text = format!("the file describes VM {other}, not {}", read.view.meta.name);
            return Err(
                CliError::new(text).hint("VMs cannot be renamed; check the `name` in the file")
            );
        }
        complete_spec(client, &mut file.spec, &read.value["spec"])?;
        let spec = std::mem::take(&mut file.spec);
        self::replace(invocation, &read, spec, edit.dry_run, edit.detach)
    };
    match (replace(), editor_file) {
        (Err(error), Some(editor_file)) => Err(editor_file.keep(error)),
        (Ok(()), Some(editor_file)) if edit.dry_run => {
            output::note(&editor_file.retry_hint());
            Ok(())
        }
        (Ok(()), Some(editor_file)) => {
            editor_file.discard();
            Ok(())
        }
        (outcome, None) => outcome,
    }
}

pub(super) fn resize(
    invocation: &Invocation,
    vm: &str,
    sizes: &ResizeArgs,
    detach: Detach,
) -> CliResult {
    let read = resolve::find::<VmView>(invocation.client()?, vm)?;
    let mut spec = read.value["spec"].as_object().cloned().unwrap_or_default();
    let wanted = [
        ("cpus", sizes.cpus.map(Value::from)),
        ("memory", sizes.memory.map(|size| size.0.into())),
        ("memory_hotplug_max", sizes.memory_hotplug_max.map(|size| size.0.into())),
        ("memory_max", sizes.memory_max.map(|size| size.0.into())),
        ("disk", sizes.disk.map(|size| size.0.into())),
    ];
    for (field, value) in wanted {
        spec.extend(value.map(|value| (field.to_owned(), value)));
    }
    replace(invocation, &read, spec, false, detach)
}

/// Turns a VM's delete protection on or off.
pub(super) fn protect(invocation: &Invocation, vm: &str, on: bool, detach: Detach) -> CliResult {
    let read = resolve::find::<VmView>(invocation.client()?, vm)?;
    let mut spec = read.value["spec"].as_object().cloned().unwrap_or_default();
    spec.insert("delete_protection".to_owned(), on.into());
    replace(invocation, &read, spec, false, detach)
}

/// Creates or updates the VM described by a file.
pub(super) fn apply(
    invocation: &Invocation,
    path: &Path,
    dry_run: bool,
    detach: Detach,
) -> CliResult {
    let client = invocation.client()?;
    let mut file = SpecFile::read(path)?;
    let Some(name) = file.name else {
        let failure = CliError::new(format!("{} has no VM name", path.display()));
        return Err(failure.hint("add a line like: name = \"web1\""));
    };
    match client.get::<VmView>(&format!("/vms/{name}")) {
        Ok(read) => {
            complete_spec(client, &mut file.spec, &read.value["spec"])?;
            replace(invocation, &read, file.spec, dry_run, detach)
        }
        Err(error) if error.is(ProblemCode::NotFound) => {
            complete_spec(client, &mut file.spec, &Value::Null)?;
            let request = json!({ "name": name, "spec": file.spec });
            super::post(invocation, &name, &request, dry_run, detach)
        }
        Err(error) => Err(error.into()),
    }
}

/// Replaces a VM's spec. Fails if the stored spec no longer matches `read`, the copy that the
/// caller fetched earlier.
pub(super) fn replace(
    invocation: &Invocation,
    read: &JsonResponse<VmView>,
    spec: Map<String, Value>,
    dry_run: bool,
    detach: Detach,
) -> CliResult {
    let client = invocation.client()?;
    let (id, name) = (read.view.meta.id, &read.view.meta.name);
    let plan: JsonResponse<UpdatePlan> = put(client, read, &spec, "?dry_run=true")?.json()?;
    output::warn(&plan.view.warnings);
    if dry_run || plan.view.changes.is_empty() {
        let render = || Ok(view::plan(invocation, name, &plan.view));
        return invocation.output.show(&plan.value, render);
    }
    let accepted: JsonResponse<VmAccepted> = put(client, read, &spec, "")?.json()?;
    let operation = wait::operation_of(&accepted.value, accepted.view.operation);
    wait::wait_or_detach(invocation, operation, detach, |_| {
        let vm: JsonResponse<VmView> = client.get(&format!("/vms/{id}"))?;
        let mut text = format!("{} ({})\n", view::state_summary(&vm.view), invocation.took());
        if vm.view.needs_restart {
            let reason = vm.view.restart_reason.as_deref();
            output::warn(unapplied_warning(reason));
            text.push_str(&pending_restart(&plan.view.changes, reason));
        }
        Ok(text)
    })
}

/// Replaces a VM's spec, using the VM's ETag to detect concurrent edits.
///
/// The ETag also changes when only the VM's status changes. After an ETag mismatch, the update is
/// therefore retried, provided that the stored spec still equals the spec in `read`.
fn put(
    client: &Client,
    read: &JsonResponse<VmView>,
    spec: &Map<String, Value>,
    query: &str,
) -> CliResult<RawResponse> {
    let (id, name) = (read.view.meta.id, &read.view.meta.name);
    let mut tries = 0;
    loop {
        let now: JsonResponse<VmView> = client.get(&format!("/vms/{id}"))?;
        if now.value["spec"] != read.value["spec"] {
            let failure = CliError::new(format!(
                "cannot update VM {name}: its spec was changed concurrently"
            ));
            return Err(failure
                .hint(format!("review the current spec with `novacron vm show {name} -o yaml`")));
        }
        tries += 1;
        let target = format!("/vms/{id}/spec{query}");
        match client.execute(&ApiRequest::replace(&target, spec, now.view.meta.etag)) {
            Err(error) if error.is(ProblemCode::PreconditionFailed) && tries < TRIES_MAX => {}
            reply => return Ok(reply?),
        }
    }
}

/// Maximum number of attempts to update a VM's spec. An attempt fails if a status report changes
/// the VM's ETag first. The limit is high enough to outlast the status reports of a starting VM.
const TRIES_MAX: u32 = 8;

/// Lists the `changes` to a VM's spec that take effect only after a restart.
///
/// `reason` is the host's explanation, per field, of why it could not change the running VM. Its
/// format is `cpus: ..; disks: ..`. Fields that are not in `changes` are ignored.
fn pending_restart(changes: &[SpecChange], reason: Option<&str>) -> String {
    let reasons: Vec<&str> = reason.map(|all| all.split("; ").collect()).unwrap_or_default();
    let why = |field: &str| {
        let part = field.split('/').next().unwrap_or_default();
        reasons.iter().find_map(|reason| reason.strip_prefix(part)?.strip_prefix(": "))
    };
    let line = |change: &SpecChange| {
        let field = &change.field;
        match (change.effect, why(field)) {
            (ChangeEffect::Now, _) => None,
            (_, Some(why)) => Some(format!("{field} ({why})")),
            (ChangeEffect::NextStart, None) => Some(field.clone()),
            (ChangeEffect::Live, None) => reason.is_none().then(|| field.clone()),
        }
    };
    let pending_restart: Vec<String> = changes.iter().filter_map(line).collect();
    match pending_restart.is_empty() {
        true => String::new(),
        false => format!("takes effect at the next start: {}\n", pending_restart.join(", ")),
    }
}

/// Returns a warning if the host's `reason` starts with no field name, as a storage error does.
/// [`pending_restart`] cannot match such a reason with a change, and omits it.
fn unapplied_warning(reason: Option<&str>) -> Option<String> {
    let reason = reason?;
    let subject = reason.split(": ").next().unwrap_or_default();
    subject.contains(' ').then(|| format!("the host has not applied the whole spec: {reason}"))
}

/// A temporary spec file for the user's editor.
struct EditorFile {
    name: Name,
    path: PathBuf,
    before: String,
}

impl EditorFile {
    fn new(name: &Name, spec: &Value, client: &Client) -> CliResult<Self> {
        let before = SpecFile::render(name, spec, client)?;
        let path = env::temp_dir().join(format!("novacron-{name}-{}.toml", Uuid::new_v4()));
        // `create_new` fails if an attacker has put a symlink at this path. Mode 0600 hides secrets
        // in the spec from other users.
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(before.as_bytes()))
            .map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))?;
        Ok(Self { name: name.clone(), path, before })
    }

    /// Runs the user's editor. Returns whether the file was modified.
    fn edit(&self) -> CliResult<bool> {
        let editor = env::var("VISUAL").or_else(|_| env::var("EDITOR"));
        let editor = editor.unwrap_or_else(|_| "vi".to_owned());
        // Use a shell, because the editor may include arguments, as in `code --wait`.
        let line = format!("{editor} \"$1\"");
        let _ignore_interrupt = IgnoreInterrupt::begin();
        let ended = Command::new("sh").args(["-c", &line, "sh"]).arg(&self.path).status();
        if !ended.is_ok_and(|status| status.success()) {
            self.discard();
            let failure = CliError::new(format!("the editor `{editor}` failed"));
            return Err(failure.hint("set EDITOR to another editor, or pass a file with -f"));
        }
        let after = fs::read_to_string(&self.path).unwrap_or_default();
        if after == self.before {
            self.discard();
        }
        Ok(after != self.before)
    }

    fn discard(&self) {
        let _ = fs::remove_file(&self.path);
    }

    /// Adds a hint to `error` that tells the user where the edited spec is saved and how to retry.
    fn keep(&self, error: CliError) -> CliError {
        error.hint(self.retry_hint())
    }

    fn retry_hint(&self) -> String {
        let (name, path) = (&self.name, self.path.display());
        format!("your edits are saved; apply them with `novacron vm edit {name} -f {path}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_without_a_field_becomes_a_warning() {
        let warning = unapplied_warning(Some("pool fast: not mounted")).unwrap();
        assert!(warning.ends_with(": pool fast: not mounted"), "{warning}");
        assert_eq!(unapplied_warning(Some("cpus: no free slot")), None);
    }

    #[test]
    fn only_changes_of_this_edit_are_listed_as_pending() {
        let change = |field: &str, effect| SpecChange {
            field: field.to_owned(),
            from: None,
            to: Some("4".to_owned()),
            effect,
        };
        let (cpus, disk) =
            (change("cpus", ChangeEffect::NextStart), change("disks/0", ChangeEffect::Live));
        let why = Some("cpus: it was started for 1 at most");
        let reported = "takes effect at the next start: cpus (it was started for 1 at most)\n";
        assert_eq!(pending_restart(&[cpus], why), reported);
        assert_eq!(
            pending_restart(std::slice::from_ref(&disk), why),
            "",
            "the disk was hot-plugged"
        );
        assert_eq!(pending_restart(&[disk], None), "takes effect at the next start: disks/0\n");
    }
}
