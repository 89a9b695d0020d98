//! Import sources and batches.
//!
//! Each VM of a batch exists from the start, and has an import in its desired state until it runs or
//! is given up. A batch moves on whenever a host reports the end of a step.

mod progress;

use novacron_protocol::import::batch::{ImportAction, ImportBatchSpec, ImportState};
use novacron_protocol::import::job::{DesiredImport, ImportOrder, ImportStep};
use novacron_protocol::import::source::ImportSourceSpec;
use novacron_protocol::vm::{DiskOrigin, OsProfile};
use novacron_protocol::{Millis, Name, ObjectId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{ImportCommand, NewImport};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::import::{BatchEntry, ImportBatch, ImportSource};
use crate::resources::operation::OperationKind;
use crate::state::State;
use crate::store::Manifest;

impl Lifecycle for ImportSourceSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_import_source(&new.spec)?;
        let outcome = tx.create(new, format!("import source {} created", new.name))?;
        // A restored control plane may have learned of imports whose source it lacked.
        tx.resend_source(&new.name);
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &ImportSource, new: &Manifest<Self>) -> ApplyResult {
        tx.check_import_source(&new.spec)?;
        let is_other = (old.spec.kind, &old.spec.site) != (new.spec.kind, &new.spec.site);
        if let Some((vm, _)) = tx.imports_from(&new.name).next().filter(|_| is_other) {
            return Err(conflict!(
                "cannot change the kind or site of {old}: {vm} is being imported"
            ));
        }
        tx.resend_source(&new.name);
        Ok(tx.replace(old, new, format!("{old} updated")))
    }
}

impl Lifecycle for ImportBatchSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("a batch is created together with its VMs"))
    }

    fn update(tx: &mut Transaction<'_>, old: &ImportBatch, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }

    fn delete(tx: &mut Transaction<'_>, batch: &ImportBatch) -> ApplyResult {
        match batch.has_ended() {
            true => Ok(tx.delete(batch)),
            false => Err(conflict!("cannot delete {batch}: cut its VMs over or cancel them first")),
        }
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_import(&mut self, command: &ImportCommand) -> ApplyResult {
        match command {
            ImportCommand::Start { batch, vms } => {
                // Whether a VM fits the quota and the networks depends on those before it.
                let mut trial = State::clone(self);
                Transaction::new(&mut trial, self.actor).start_batch(batch, vms)?;
                self.start_batch(batch, vms)
            }
            ImportCommand::Steer { batch, action, vms } => self.steer_batch(*batch, *action, vms),
        }
    }

    fn check_import_source(&self, spec: &ImportSourceSpec) -> Result<(), Rejection> {
        self.require_project(&spec.project)?;
        match &spec.secret {
            Some(name) if self.resources.secrets.by_name(spec.project.as_str(), name).is_none() => {
                Err(Rejection::not_found(format!("secret {name}")).on("secret"))
            }
            _ => Ok(()),
        }
    }

    /// Sends a source's settings again to the hosts that use it.
    fn resend_source(&mut self, name: &Name) {
        for host in Vec::from_iter(self.imports_from(name).filter_map(|(vm, _)| vm.status.host)) {
            self.touch_host(host);
        }
    }

    pub(crate) fn resend_sources_with(&mut self, secret: ObjectId) {
        let sources = self.resources.import_sources.iter();
        let using = sources.filter(|source| self.source_secret(source) == Some(secret));
        for name in Vec::from_iter(using.map(|source| source.meta.name.clone())) {
            self.resend_source(&name);
        }
    }

    fn start_batch(&mut self, batch: &Manifest<ImportBatchSpec>, vms: &[NewImport]) -> ApplyResult {
        let spec = &batch.spec;
        if self.import_source(&spec.source).is_none() {
            return Err(Rejection::not_found(format!("import source {}", spec.source)).on("source"));
        }
        self.target_project = Some(batch.project.clone());
        let outcome = self.create(batch, format!("import batch {} created", batch.name))?;
        for new in vms {
            self.add_to_batch(batch, new).map_err(|mut rejection| {
                let NewImport { source_name, .. } = new;
                rejection.message = format!("cannot import {source_name}: {}", rejection.message);
                rejection.on("vms")
            })?;
        }
        self.advance_batch(batch.id);
        Ok(outcome)
    }

    fn add_to_batch(
        &mut self,
        Manifest { id: batch, project, spec, .. }: &Manifest<ImportBatchSpec>,
        new: &NewImport,
    ) -> Result<(), Rejection> {
        let twin = self.imports_from(&spec.source).find(|(_, it)| it.source_id == new.source_id);
        if let Some((vm, _)) = twin {
            return Err(conflict!("it is already being imported as {vm}"));
        }
        let mut vm = self.new_vm(&new.vm, self.check_spec(project, &new.vm.spec)?)?;
        self.check_mac_addresses(&vm, &new.vm.spec, &[])?;
        let import = DesiredImport {
            id: new.vm.operation,
            batch: *batch,
            source: spec.source.clone(),
            source_id: new.source_id.clone(),
            source_name: new.source_name.clone(),
            disks: new.disks.clone(),
            converts: new.converts,
            drivers: spec.drivers.filter(|_| new.converts && vm.spec.os == OsProfile::Windows),
            boot_test: spec.boot_test.clone(),
            shutdown_timeout: Millis(u64::from(spec.shutdown_timeout_s) * 1_000),
            force_off: spec.force_off,
            order: ImportOrder::default(),
        };
        (vm.status.origin, vm.status.import) = (DiskOrigin::Import, Some(import.into()));
        self.insert_restored(vm.measured(), OperationKind::ImportVm, new.vm.operation, None)?;
        let later = [(spec.test, ImportStep::Test), (spec.cutover, ImportStep::Cutover)];
        let later = later.into_iter().filter_map(|(is_wanted, step)| is_wanted.then_some(step));
        let entry = BatchEntry {
            vm: new.vm.id,
            name: new.vm.name.clone(),
            source_name: new.source_name.clone(),
            state: ImportState::Queued,
            pending: [ImportStep::Copy].into_iter().chain(later).collect(),
            is_source_running: false,
            is_tested: false,
            error: None,
            warning: None,
            downtime: None,
            notes: new.notes.clone(),
        };
        self.modify::<ImportBatchSpec, _>(*batch, |_, status| status.entries.push(entry));
        Ok(())
    }

    fn steer_batch(&mut self, id: ObjectId, action: ImportAction, names: &[Name]) -> ApplyResult {
        let batch = self.resources.import_batches.require(id)?;
        let open = batch.status.entries.iter().filter(|entry| !entry.state.has_ended());
        if let Some(name) = names.iter().find(|name| open.clone().all(|it| it.name != **name)) {
            return Err(conflict!("{batch} has no VM {name} whose import is unfinished"));
        }
        let chosen = open.filter(|entry| names.is_empty() || names.contains(&entry.name));
        let chosen = Vec::from_iter(chosen.map(|entry| (entry.vm, entry.state)));
        if chosen.is_empty() {
            return Err(conflict!("all imports of {batch} have ended"));
        }
        let message = format!("{batch}: {action} of {} VM(s) accepted", chosen.len());
        self.emit(EventKind::ImportChanged, ResourceId::ImportBatch(id), message);
        for (vm, state) in chosen {
            let step = match action {
                ImportAction::Copy => ImportStep::Copy,
                ImportAction::Test => ImportStep::Test,
                ImportAction::Cutover => ImportStep::Cutover,
                ImportAction::Cancel => {
                    self.cancel_import(vm);
                    continue;
                }
            };
            if !matches!(state, ImportState::CuttingOver | ImportState::Cancelling) {
                self.update_entry(vm, |entry| request(entry, step));
            }
        }
        self.advance_batch(id);
        Ok(Outcome::Stored(ResourceId::ImportBatch(id)))
    }
}

/// Adds `step` to the pending steps of `entry`.
fn request(entry: &mut BatchEntry, step: ImportStep) {
    let has_failed = entry.state == ImportState::Failed;
    let is_wanted = |it: &ImportStep| {
        // The cause of a failure has usually been corrected on the source.
        *it == step || entry.pending.contains(it) || (has_failed && *it == ImportStep::Copy)
    };
    let steps = [ImportStep::Copy, ImportStep::Test, ImportStep::Cutover];
    entry.pending = steps.into_iter().filter(is_wanted).collect();
    if has_failed {
        (entry.state, entry.error) = (ImportState::Queued, None);
    }
}
