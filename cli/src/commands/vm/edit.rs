//! Changing what a VM should have: `edit`, `resize`, `plan` and `apply`.

use std::env;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::vm::{SpecChange, VmAccepted, VmPlan, VmView};
use novacron_protocol::vm::Effect;
use novacron_protocol::{ByteCount, Name};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::spec_file::SpecFile;
use super::view;
use crate::client::{Answer, Call, Client, Reply};
use crate::failure::Failure;
use crate::interrupt::Elsewhere;
use crate::invocation::Invocation;
use crate::output;
use crate::resolve;
use crate::wait::{self, Detach};

#[derive(Debug, Args)]
pub(crate) struct Edit {
    /// Name or id of the VM
    vm: String,
    /// Take this instead of opening an editor
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Say what would change, and change nothing
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    detach: Detach,
}

#[derive(Debug, Args)]
#[group(id = "sizes", required = true, multiple = true)]
pub(crate) struct Sizes {
    /// Virtual CPUs
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    cpus: Option<u32>,
    /// Memory, such as 512MiB or 2GiB
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteCount>,
    /// Memory that it can grow to while it runs; counts from its next start on
    #[arg(long, value_name = "SIZE")]
    memory_max: Option<ByteCount>,
    /// Size of the root disk; it only grows
    #[arg(long, value_name = "SIZE")]
    disk: Option<ByteCount>,
}

pub(super) fn edit(invocation: &Invocation, client: &Client, edit: &Edit) -> Result<(), Failure> {
    let read = resolve::find::<VmView>(client, &edit.vm)?;
    let (mut file, draft) = match &edit.file {
        Some(path) => (SpecFile::read(path)?, None),
        None => {
            let draft = Draft::new(&read.view.name, &read.value["spec"], client)?;
            if draft.edit()? == Edited::No {
                let people = || Ok(format!("{} stays as it is\n", read.view.name));
                return invocation.output.show(&read.value, people);
            }
            (SpecFile::read(&draft.path).map_err(|error| draft.keep(error))?, Some(draft))
        }
    };
    let mut replace = || {
        if let Some(other) = file.name.as_ref().filter(|name| **name != read.view.name) {
            let text = format!("the file is about {other}, and not about {}", read.view.name);
            return Err(
                Failure::new(text).hint("a VM keeps its name; name the other one, if it is meant")
            );
        }
        file.complete(client)?;
        let spec = std::mem::take(&mut file.spec);
        self::replace(invocation, client, &read, spec, edit.dry_run, edit.detach)
    };
    match (replace(), draft) {
        (Err(error), Some(draft)) => Err(draft.keep(error)),
        (Ok(()), Some(draft)) if edit.dry_run => {
            output::note(&draft.again());
            Ok(())
        }
        (Ok(()), Some(draft)) => {
            draft.discard();
            Ok(())
        }
        (outcome, None) => outcome,
    }
}

pub(super) fn resize(
    invocation: &Invocation,
    client: &Client,
    vm: &str,
    sizes: &Sizes,
    detach: Detach,
) -> Result<(), Failure> {
    let read = resolve::find::<VmView>(client, vm)?;
    let mut spec = read.value["spec"].as_object().cloned().unwrap_or_default();
    let wanted = [
        ("cpus", sizes.cpus.map(Value::from)),
        ("memory", sizes.memory.map(|size| size.0.into())),
        ("memory_max", sizes.memory_max.map(|size| size.0.into())),
        ("disk", sizes.disk.map(|size| size.0.into())),
    ];
    for (field, value) in wanted {
        spec.extend(value.map(|value| (field.to_owned(), value)));
    }
    replace(invocation, client, &read, spec, false, detach)
}

/// Creates or edits the VM of a file; a `dry_run` says what that would do.
pub(super) fn apply(
    invocation: &Invocation,
    client: &Client,
    path: &Path,
    dry_run: bool,
    detach: Detach,
) -> Result<(), Failure> {
    let mut file = SpecFile::read(path)?;
    file.complete(client)?;
    let Some(name) = file.name else {
        let failure = Failure::new(format!("{} does not say which VM it is about", path.display()));
        return Err(failure.hint("add a line like: name = \"web1\""));
    };
    match client.get::<VmView>(&format!("/vms/{name}")) {
        Ok(read) => replace(invocation, client, &read, file.spec, dry_run, detach),
        Err(error) if error.is(ProblemCode::NotFound) => {
            let request = json!({ "name": name, "spec": file.spec });
            super::post(invocation, client, &name, &request, dry_run, detach)
        }
        Err(error) => Err(error.into()),
    }
}

/// Gives a VM another spec, unless somebody else has done so since it was `read`.
pub(super) fn replace(
    invocation: &Invocation,
    client: &Client,
    read: &Answer<VmView>,
    spec: Map<String, Value>,
    dry_run: bool,
    detach: Detach,
) -> Result<(), Failure> {
    let (id, name) = (read.view.id, &read.view.name);
    let plan: Answer<VmPlan> = put(client, read, &spec, "?dry_run=true")?.json()?;
    if dry_run || plan.view.changes.is_empty() {
        let people = || Ok(view::plan(invocation, name, &plan.view));
        return invocation.output.show(&plan.value, people);
    }
    let accepted: Answer<VmAccepted> = put(client, read, &spec, "")?.json()?;
    let operation = wait::part(&accepted.value, accepted.view.operation);
    wait::conclude(invocation, client, operation, detach, |_| {
        let vm: Answer<VmView> = client.get(&format!("/vms/{id}"))?;
        let mut text = format!("{} ({})\n", view::sentence(&vm.view), invocation.took());
        if vm.view.needs_restart {
            text.push_str(&later(&plan.view.changes, vm.view.restart_reason.as_deref()));
        }
        Ok(text)
    })
}

/// Sends a spec in the place of the one that was `read`. A VM's ETag changes also with what its host says of it, which is
/// nobody's edit: then it is sent again.
fn put(
    client: &Client,
    read: &Answer<VmView>,
    spec: &Map<String, Value>,
    query: &str,
) -> Result<Reply, Failure> {
    let (id, name) = (read.view.id, &read.view.name);
    let mut tries = 0;
    loop {
        let now: Answer<VmView> = client.get(&format!("/vms/{id}"))?;
        if now.value["spec"] != read.value["spec"] {
            let failure = Failure::new(format!("somebody else has changed {name} meanwhile"));
            return Err(
                failure.hint(format!("`novacron vm show {name} -o yaml` shows it as it is"))
            );
        }
        tries += 1;
        match client.call(&Call::replace(&format!("/vms/{id}/spec{query}"), spec, now.view.etag)) {
            Err(error) if error.is(ProblemCode::PreconditionFailed) && tries < TRIES_MAX => {}
            reply => return Ok(reply?),
        }
    }
}

/// A VM that starts goes through fewer states.
const TRIES_MAX: u32 = 8;

/// Which of `changes` wait for the next start. A host says why as `cpus: ..; disks: ..`, also of earlier changes.
fn later(changes: &[SpecChange], reason: Option<&str>) -> String {
    let reasons: Vec<&str> = reason.map(|all| all.split("; ").collect()).unwrap_or_default();
    let why = |field: &str| {
        let part = field.split('/').next().unwrap_or_default();
        reasons.iter().find_map(|reason| reason.strip_prefix(part)?.strip_prefix(": "))
    };
    let line = |change: &SpecChange| {
        let field = &change.field;
        match (change.effect, why(field)) {
            (Effect::Now, _) => None,
            (_, Some(why)) => Some(format!("{field} ({why})")),
            (Effect::NextStart, None) => Some(field.clone()),
            (Effect::Live, None) => reason.is_none().then(|| field.clone()),
        }
    };
    let later: Vec<String> = changes.iter().filter_map(line).collect();
    match later.is_empty() {
        true => String::new(),
        false => format!("counts from its next start on: {}\n", later.join(", ")),
    }
}

/// A spec in a file of its own, open in an editor.
struct Draft {
    name: Name,
    path: PathBuf,
    before: String,
}

#[derive(Debug, PartialEq)]
enum Edited {
    Yes,
    No,
}

impl Draft {
    fn new(name: &Name, spec: &Value, client: &Client) -> Result<Self, Failure> {
        let before = SpecFile::render(name, spec, client)?;
        let path = env::temp_dir().join(format!("novacron-{name}-{}.toml", Uuid::new_v4()));
        // Nobody else's file or link, and nobody else's to read.
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(before.as_bytes()))
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))?;
        Ok(Self { name: name.clone(), path, before })
    }

    /// Opens the user's editor and waits for its end.
    fn edit(&self) -> Result<Edited, Failure> {
        let editor = env::var("VISUAL").or_else(|_| env::var("EDITOR"));
        let editor = editor.unwrap_or_else(|_| "vi".to_owned());
        // Through a shell, because people write `code --wait`.
        let line = format!("{editor} \"$1\"");
        let _elsewhere = Elsewhere::begin();
        let ended = Command::new("sh").args(["-c", &line, "sh"]).arg(&self.path).status();
        if !ended.is_ok_and(|status| status.success()) {
            self.discard();
            let failure = Failure::new(format!("the editor `{editor}` did not end well"));
            return Err(failure.hint("choose another with EDITOR, or give a file with -f"));
        }
        let after = fs::read_to_string(&self.path).unwrap_or_default();
        if after == self.before {
            self.discard();
            return Ok(Edited::No);
        }
        Ok(Edited::Yes)
    }

    fn discard(&self) {
        let _ = fs::remove_file(&self.path);
    }

    /// Nobody has to write it again because of one wrong word.
    fn keep(&self, error: Failure) -> Failure {
        error.hint(self.again())
    }

    fn again(&self) -> String {
        let (name, path) = (&self.name, self.path.display());
        format!("what you wrote is kept: `novacron vm edit {name} -f {path}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_this_edit_leaves_for_later_is_told() {
        let change = |field: &str, effect| SpecChange {
            field: field.to_owned(),
            from: None,
            to: Some("4".to_owned()),
            effect,
        };
        let (cpus, disk) = (change("cpus", Effect::NextStart), change("disks/0", Effect::Live));
        let why = Some("cpus: it was started for 1 at most");
        let told = "counts from its next start on: cpus (it was started for 1 at most)\n";
        assert_eq!(later(&[cpus], why), told);
        assert_eq!(later(std::slice::from_ref(&disk), why), "", "the guest has it");
        assert_eq!(later(&[disk], None), "counts from its next start on: disks/0\n");
    }
}
