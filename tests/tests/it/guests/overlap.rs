//! Requests every ordered pair of the data verbs for a VM, before its host can act on the first.
//!
//! The result must be that of the successful requests in their order: every copy holds the data of its
//! turn, and a request that was refused, failed or cancelled has no effect on any data.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_protocol::storage::trash::TrashKind;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;
use serde_json::Value;

use crate::backups::support::back_up;
use crate::storage::trash;

const LIMIT: Duration = Duration::from_secs(180);
/// The byte that both disks hold in the snapshot `old`, in the first backup, and afterwards.
const IN_SNAPSHOT: u8 = 1;
const IN_BACKUP: u8 = 2;
const LATEST: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Snapshot,
    Revert,
    DeleteSnapshot,
    Backup,
    Restore,
    Clone,
    Migrate,
    MoveDisks,
    Detach,
    Resize,
    Delete,
}

/// `$vm` stands for the VM, `$new` for an unused name, and `$backup` for the first backup.
const REQUESTS: [(Verb, &str); 11] = [
    (Verb::Snapshot, "vm snapshot create $vm $new"),
    (Verb::Revert, "vm snapshot revert $vm old"),
    (Verb::DeleteSnapshot, "vm snapshot delete $vm old"),
    (Verb::Backup, "backup create $vm"),
    (Verb::Restore, "backup restore $backup --in-place"),
    (Verb::Clone, "vm clone $vm $new --stopped"),
    (Verb::Migrate, "vm migrate $vm"),
    (Verb::MoveDisks, "vm migrate $vm --pool shared"),
    (Verb::Detach, "vm disk detach $vm data"),
    (Verb::Resize, "vm disk resize $vm data 2MiB"),
    (Verb::Delete, "vm delete $vm"),
];

/// The byte on each disk; `None` for a data disk that is detached.
#[derive(Debug, Clone, Copy)]
struct Content {
    root: u8,
    data: Option<u8>,
}

struct Case<'a> {
    lab: &'a Lab,
    pool: &'a Path,
    vm: String,
    backup: String,
    requests: [(Verb, &'static str); 2],
    /// Each accepted request, with its `$new` and the id of its operation.
    accepted: Vec<(Verb, String, String)>,
}

impl Case<'_> {
    fn run(&self, lines: &str) -> Result<()> {
        trash::run(self.lab, &lines.replace("$vm", &self.vm))
    }

    fn has(&self, verb: Verb) -> bool {
        self.requests.iter().any(|it| it.0 == verb)
    }

    fn prepare(&mut self, is_running: bool) -> Result<()> {
        self.run("vm create $vm --image sector --memory 64MiB --stopped; vm disk attach $vm data --size 1MiB")?;
        let write = |byte| self.access("write", &self.vm, Content { root: byte, data: Some(byte) });
        // A snapshot that no request needs would only cause refusals.
        if self.has(Verb::Revert) || self.has(Verb::DeleteSnapshot) {
            write(IN_SNAPSHOT)?;
            self.run("vm snapshot create $vm old")?;
        }
        let backup = self
            .has(Verb::Restore)
            .then(|| write(IN_BACKUP).and_then(|()| back_up(self.lab, &self.vm)));
        write(LATEST)?;
        self.backup.extend(backup.transpose()?.map(|it| it.meta.id.to_string()));
        if is_running { self.run("vm start $vm") } else { Ok(()) }
    }

    fn request(&mut self) -> Result<()> {
        for (number, (verb, line)) in self.requests.into_iter().enumerate() {
            let new = format!("{}-{number}", self.vm);
            let line = line
                .replace("$vm", &self.vm)
                .replace("$new", &new)
                .replace("$backup", &self.backup);
            match self.lab.cli().run_line(&format!("{line} --detach")) {
                // The request changes nothing.
                Ok(operation) if operation.trim().is_empty() => {}
                Ok(operation) => self.accepted.push((verb, new, operation.trim().to_owned())),
                Err(error) => {
                    let text = format!("{error:#}");
                    let reason = text.rsplit("error: ").next().unwrap_or_default().trim();
                    println!("{}: {verb:?} refused: {reason}", self.vm);
                    ensure!(reason.contains(&self.vm), "the refusal does not name the VM: {text}");
                }
            }
        }
        Ok(())
    }

    /// Waits for an operation to end. Returns the id of its subject if it says that it took effect.
    fn wait(&self, operation: &str) -> Result<Option<String>> {
        let cli = self.lab.cli();
        let shown = wait::until("the operation to end", LIMIT, || {
            let shown: Value = cli.json(&["operation", "show", operation])?;
            ensure!(shown["status"] != "running", "{shown}");
            Ok(Some(shown))
        })?;
        if shown["status"] != "done"
            && !shown["reason"].to_string().contains("the change to the spec stays")
        {
            println!("{}: {} {}: {}", self.vm, shown["kind"], shown["status"], shown["reason"]);
            return Ok(None);
        }
        Ok(Some(shown["subject"]["id"].as_str().context("no subject")?.to_owned()))
    }

    fn check(&mut self) -> Result<()> {
        let (mut content, mut done) = (Content { root: LATEST, data: Some(LATEST) }, Vec::new());
        for (verb, new, operation) in &self.accepted {
            let Some(subject) = self.wait(operation)? else { continue };
            done.push((*verb, new, subject, content));
            content = match verb {
                Verb::Revert => {
                    Content { root: IN_SNAPSHOT, data: content.data.and(Some(IN_SNAPSHOT)) }
                }
                Verb::Restore => Content { root: IN_BACKUP, data: Some(IN_BACKUP) },
                Verb::Detach => Content { data: None, ..content },
                _ => content,
            };
        }
        if done.iter().any(|it| it.0 == Verb::Delete) {
            self.run(&format!(
                "trash restore {}",
                trash::entry(self.lab, &self.vm, TrashKind::Vm)?.id
            ))?;
        }
        wait::for_true("the cleanup", LIMIT, || {
            Ok(self.lab.fleet().vm(&self.vm)?.migration.is_none())
        })?;
        self.run("vm stop $vm --force")?;
        self.access("read", &self.vm, content)?;
        done.iter().rev().try_for_each(|(verb, new, subject, before)| {
            self.check_copy(*verb, (new, subject), *before)
                .with_context(|| format!("the copy that {verb:?} made"))
        })?;
        self.run("vm delete $vm --purge")
    }

    /// Checks the copy that `verb` has made of the content `before` it, and undoes a destructive verb.
    fn check_copy(&self, verb: Verb, (new, subject): (&str, &str), before: Content) -> Result<()> {
        let lines = match verb {
            Verb::Snapshot => format!("vm snapshot revert $vm {new}; vm stop $vm --force"),
            Verb::Restore => {
                let mut replaced = trash::entries(self.lab)?;
                replaced.retain(|it| it.name.as_str() == self.vm);
                // Two restores leave two entries, in an order that only the content tells.
                let undo = |id| self.run(&format!("trash restore {id} --in-place"));
                let holds_it = |id| undo(id).and_then(|()| self.access("read", &self.vm, before));
                ensure!(
                    replaced.iter().any(|it| holds_it(it.id).is_ok()),
                    "it is not in {replaced:?}"
                );
                return Ok(());
            }
            Verb::Detach => {
                // This guest ignores requests to unplug, so it has its disk until the next start.
                self.run("vm start $vm; vm stop $vm --force")?;
                let show = || {
                    self.lab.cli().json::<Value>(&["volume", "show", &format!("{}-data", self.vm)])
                };
                let volume = wait::until("the volume", LIMIT, || show().map(Some))?;
                // A later restore has given the VM another disk with that name.
                if !self.lab.fleet().vm(&self.vm)?.spec.disks.is_empty() {
                    self.run("vm disk detach $vm data")?;
                }
                format!(
                    "vm disk attach $vm data --volume {}",
                    volume["id"].as_str().context("no id")?
                )
            }
            Verb::Backup | Verb::Clone => {
                if verb == Verb::Backup {
                    self.run(&format!("backup restore {subject} --as {new}"))?;
                }
                self.access("read", new, before)?;
                return self.run(&format!("vm delete {new} --purge"));
            }
            _ => return Ok(()),
        };
        self.run(&lines)?;
        self.access("read", &self.vm, before)
    }

    /// Writes `content` to the disks of a stopped VM, or reads and compares it, depending on `verb`.
    fn access(&self, verb: &str, vm: &str, content: Content) -> Result<()> {
        let vm = self.lab.fleet().vm(vm)?;
        let id = vm.meta.id.to_string();
        let own = self.lab.host(vm.host.context("no host")?.name.as_str())?.vm_dir(&id);
        // A move that is cancelled leaves the disks that have moved in the new pool.
        let data_pool = vm.spec.disks.first().and_then(|disk| disk.pool.as_ref());
        for (file, pool, byte) in [
            ("disk.qcow2", vm.spec.root.pool.as_ref(), Some(content.root)),
            ("data-data.qcow2", data_pool, content.data),
        ] {
            let dir: PathBuf = if pool.is_some() { self.pool.join(&id) } else { own.clone() };
            let Some(byte) = byte else { continue };
            let command = format!("{verb} -P {byte} 64k 64k");
            process::output(Command::new("qemu-io").args(["-c", &command]).arg(dir.join(file)))?;
        }
        Ok(())
    }
}

/// Runs `step` for all `cases` at once, and returns its errors.
fn in_parallel<'a>(
    cases: &mut [Case<'a>],
    step: impl Fn(&mut Case<'a>) -> Result<()> + Sync,
) -> Vec<String> {
    let step =
        &|case: &mut Case<'a>| step(case).err().map(|error| format!("{}: {error:#}", case.vm));
    thread::scope(|scope| {
        let threads = Vec::from_iter(cases.iter_mut().map(|case| scope.spawn(move || step(case))));
        threads
            .into_iter()
            .filter_map(|it| it.join().unwrap())
            .inspect(|it| println!("FAULT {it}"))
            .collect()
    })
}

fn run_pairs(name: &str, is_running: bool) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        lab.add_repository()?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        let (lab, pool, mut faults) = (&*lab, &lab.add_shared_pool("shared")?, Vec::new());
        let only = std::env::var("NOVACRON_PAIRS").unwrap_or_default();
        let pairs = REQUESTS.into_iter().flat_map(|first| REQUESTS.map(|second| [first, second]));
        let cases = pairs.map(|requests| {
            let vm = format!("{:?}-{:?}", requests[0].0, requests[1].0).to_lowercase();
            Case { lab, pool, vm, backup: String::new(), requests, accepted: Vec::new() }
        });
        let mut cases =
            Vec::from_iter(cases.filter(|case| only.split(',').any(|it| case.vm.contains(it))));
        for cases in cases.chunks_mut(4) {
            ensure!(in_parallel(cases, |case| case.prepare(is_running)).is_empty());
            (1..=2).try_for_each(|host| lab.network.cut(host))?;
            faults.extend(in_parallel(cases, Case::request));
            (1..=2).try_for_each(|host| lab.network.heal(host))?;
            faults.extend(in_parallel(cases, Case::check));
        }
        ensure!(faults.is_empty(), "{faults:#?}");
        Ok(())
    })
}

mod long {
    #[test]
    fn overlapping_requests_for_a_stopped_vm_take_effect_in_order() -> anyhow::Result<()> {
        super::run_pairs("pairs", false)
    }

    #[test]
    fn overlapping_requests_for_a_running_vm_take_effect_in_order() -> anyhow::Result<()> {
        super::run_pairs("runpairs", true)
    }
}
