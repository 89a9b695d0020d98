//! `novacron_volume`.
//!
//! An attached volume becomes a disk of its VM, and the API no longer lists it. When it is detached,
//! it gets a new id and the name `VM-DISK`, on the host where the VM then is. The state therefore
//! records where it is attached, and its name, host and pool are not checked for drift.
//!
//! A volume that cannot be found may still exist under another id, so it never counts as deleted.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use novacron_client::Method;
use serde_json::{Value, json};

use super::collection::{Collection, POLL_INTERVAL};
use super::{DISK_SIZE, ID, IN_PROJECT, Kind, Lifecycle, NAME};
use crate::field::Shape::Text;
use crate::field::{IMPORTED, flag, optional, output, required};
use crate::wire::{items, text};

/// How long a host may take to list a volume that a VM has released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub const KIND: Kind = Kind {
    name: "volume",
    noun: "volume",
    plural: "volumes",
    outer: &[
        ID.note("Id of the volume. It changes when the volume is detached."),
        NAME.kept(),
        IN_PROJECT,
        flag("allow_delete")
            .kept()
            .note("Whether the volume may be destroyed or replaced, which deletes its data."),
        output("attached_to", Text).note("`VM/DISK`, if the last refresh found it attached."),
    ],
    spec: &[
        required("size", DISK_SIZE),
        optional("host", Text).kept(),
        optional("pool", Text).kept(),
    ],
    immutable: &["/name", "/project", "/host", "/pool"],
    lifecycle: &VolumeLifecycle,
};

struct VolumeLifecycle;

/// Returns the name that a disk gets when it is detached.
fn detached_name(vm: &str, disk: &str) -> String {
    let name: String = format!("{vm}-{disk}").chars().take(63).collect();
    name.trim_end_matches('-').to_owned()
}

/// Describes as a volume the first attached one whose VM and disk `is_wanted` accepts.
fn find_attached(
    api: &Collection<'_>,
    is_wanted: impl Fn(&Value, &Value) -> bool,
) -> Result<Option<Value>> {
    let disk_of = |vm: &Value| {
        let mut disks = items(&vm["spec"]["disks"]);
        disks.find(|disk| disk["volume"].is_string() && is_wanted(vm, disk)).cloned()
    };
    let vm = api.find_in("vms", |vm| disk_of(vm).is_some())?;
    Ok(vm.and_then(|vm| {
        let disk = disk_of(&vm)?;
        Some(json!({
            "id": disk["volume"], "name": IMPORTED, "project": api.project,
            "spec": { "size": disk["size"], "pool": disk["pool"], "host": IMPORTED },
            "attached_to": format!("{}/{}", text(&vm["name"]), text(&disk["name"])),
            "vm": { "name": vm["name"] },
        }))
    }))
}

fn find(api: &Collection<'_>, id_or_name: &str) -> Result<Option<Value>> {
    let listed = api.get(id_or_name)?;
    if listed.as_ref().is_some_and(|volume| volume["vm"].is_null()) {
        return Ok(listed);
    }
    let id = listed.as_ref().map_or(id_or_name, |claimed| text(&claimed["id"]));
    find_attached(api, |_, disk| disk["volume"] == id)
}

/// Finds the volume that was the disk `disk` of the VM `vm`, and may be so again.
fn find_successor(api: &Collection<'_>, vm: &str, disk: &str) -> Result<Option<Value>> {
    let started = Instant::now();
    loop {
        let found = match find(api, &detached_name(vm, disk))? {
            None => find_attached(api, |user, it| user["name"] == vm && it["name"] == disk)?,
            detached => detached,
        };
        if found.is_some() || started.elapsed() > RELEASE_TIMEOUT {
            return Ok(found);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Checks that [`follow_replaced_vm`] will find each volume that the VM `planned` takes over.
pub fn check_replaced_vm(api: &Collection<'_>, prior: &Value, planned: &Value) -> Result<()> {
    for old in items(&prior["disks"]).filter(|disk| disk["volume"].is_string()) {
        let id = &old["volume"];
        let Some(new) = items(&planned["disks"]).find(|it| it["volume"] == *id) else { continue };
        ensure!(
            planned["name"] == prior["name"] && new["name"] == old["name"],
            "its volumes are found by the names of the VM and disk; rename and replace it in \
             separate applies"
        );
        let name = detached_name(text(&prior["name"]), text(&old["name"]));
        if let Some(other) = api.sibling(&KIND).find(|it| it["name"] == name && it["id"] != *id)? {
            bail!(
                "its volume would get the name {name}, which volume {} already has; first rename \
                 the VM, or delete that volume if you do not need its data",
                text(&other["id"])
            );
        }
    }
    Ok(())
}

/// Explains how to recover a volume that the provider cannot find.
fn recovery_help(project: &str, id: &str) -> String {
    format!(
        "volume {id} was not found, but its data may still exist: a detached volume gets a new id \
         and the name VM-DISK.\n\
         - If a running guest has not released it, run `novacron vm restart` and try again.\n\
         - If `novacron volume list --project {project}` shows it, run `tofu state rm ADDRESS` and \
         `tofu import ADDRESS {project}/ID`.\n\
         - If it was deleted, run `tofu state rm ADDRESS`"
    )
}

/// Gives a `disk` of the new VM `vm` the id that its volume got when the VM's predecessor was
/// deleted. The plan still has the old id.
pub fn follow_replaced_vm(api: &Collection<'_>, vm: &str, disk: &mut Value) -> Result<()> {
    let volumes = api.sibling(&KIND);
    if let Some(id) = disk["volume"].as_str()
        && find(&volumes, id)?.is_none()
        && let Some(volume) = find_successor(&volumes, vm, text(&disk["name"]))?
    {
        disk["volume"] = volume["id"].clone();
    }
    Ok(())
}

impl Lifecycle for VolumeLifecycle {
    fn fetch(&self, api: &Collection<'_>, state: &Value) -> Result<Option<Value>> {
        let (id, is_import) = (text(&state["id"]), state["name"].is_null());
        let help = || recovery_help(&api.project, id);
        let mut found = find(api, id)?;
        if let (None, Some((vm, disk))) = (&found, text(&state["attached_to"]).split_once('/')) {
            found = find_successor(api, vm, disk).with_context(help)?;
        }
        ensure!(found.is_some() || is_import, help());
        // The name that a volume got when it was detached must not cause its replacement.
        if let Some(volume) = found.as_mut().filter(|it| is_import && it["id"] == id) {
            volume["name"] = IMPORTED.into();
        }
        // Never mistake an older volume for this one, because it could then be deleted.
        if let Some(volume) = &mut found
            && let Some((vm, disk)) = text(&volume["attached_to"]).split_once('/')
            && let name = detached_name(vm, disk)
            && api.find(|other| other["name"] == name && other["id"] != volume["id"])?.is_some()
        {
            api.warn(format!(
                "another volume is named {name}, so this one must be imported again after a detach"
            ));
            volume["attached_to"] = Value::Null;
        }
        Ok(found)
    }

    fn create(&self, api: &Collection<'_>, planned: &Value) -> Result<Value> {
        // The API allows equal names, so a run that lost its state would add a second volume.
        if let Some(existing) = api.get(text(&planned["name"]))? {
            bail!("a volume of that name exists; import it with its id {}", text(&existing["id"]));
        }
        api.call(Method::POST, "", Some(&api.manifest(planned, &Value::Null)))
    }

    fn update(&self, api: &Collection<'_>, prior: &Value, planned: &Value) -> Result<()> {
        let id = text(&prior["id"]);
        if planned["size"] == prior["size"] {
            return Ok(());
        }
        // An attached volume grows with the `size` in its VM's `disks` block.
        if find_attached(api, |_, disk| disk["volume"] == id)?.is_none() {
            let body = json!({ "size": planned["size"] });
            api.call(Method::POST, &format!("/{id}/resize"), Some(&body))?;
        }
        Ok(())
    }

    fn check_delete(&self, state: &Value) -> Result<Option<&'static str>> {
        ensure!(
            state["allow_delete"] == true,
            "that would delete its data; first set `allow_delete = true` and apply"
        );
        Ok(Some("`allow_delete` is set"))
    }

    fn delete(&self, api: &Collection<'_>, state: &Value) -> Result<()> {
        let Some(volume) = self.fetch(api, state)? else { return Ok(()) };
        if let Some(vm) = volume["vm"]["name"].as_str() {
            bail!("VM {vm} has attached it; detach it first");
        }
        api.delete(text(&volume["id"]), "")
    }
}
