//! Queries about imports from other hypervisors.

use std::collections::BTreeSet;

use novacron_protocol::import::job::{DesiredImport, ObservedImport};
use novacron_protocol::import::source::SourceAccess;
use novacron_protocol::{Name, ObjectId};

use super::State;
use crate::resources::host::Host;
use crate::resources::import::{BatchEntry, ImportBatch, ImportSource};
use crate::resources::vm::Vm;
use crate::store::default_project;

impl State {
    pub fn import_source(&self, name: &Name) -> Option<&ImportSource> {
        self.resources.import_sources.by_name(default_project().as_str(), name)
    }

    pub fn import_batches(&self) -> impl Iterator<Item = &ImportBatch> {
        self.resources.import_batches.iter()
    }

    /// Returns what a host needs to connect to `source`, with the secret still encrypted.
    pub fn source_access(&self, source: &ImportSource) -> SourceAccess {
        let sealed = self.source_secret(source).and_then(|id| self.resources.secrets.get(id));
        SourceAccess {
            name: source.meta.name.clone(),
            spec: source.spec.clone(),
            secret: None,
            sealed: sealed.map(|secret| secret.spec.value.clone()),
        }
    }

    pub(crate) fn source_secret(
        &self,
        ImportSource { spec, .. }: &ImportSource,
    ) -> Option<ObjectId> {
        Some(self.resources.secrets.by_name(spec.project.as_str(), spec.secret.as_ref()?)?.meta.id)
    }

    /// Lists the VMs that are being imported from the source `name`. Scans all VMs.
    pub(crate) fn imports_from(&self, name: &Name) -> impl Iterator<Item = (&Vm, &DesiredImport)> {
        let all = self.vms().filter_map(|vm| Some((vm, vm.status.import.as_deref()?)));
        all.filter(move |(_, import)| import.source == *name)
    }

    pub(crate) fn desired_sources(&self, host: &Host) -> Vec<SourceAccess> {
        let imports = self.vms_on(host.meta.id).filter_map(|vm| vm.status.import.as_ref());
        let names = BTreeSet::from_iter(imports.map(|import| &import.source));
        // After a restore of the control plane, a host's own report names the source.
        (names.into_iter().filter_map(|name| self.import_source(name)))
            .filter(|source| source.spec.site.as_str() == host.site_name())
            .map(|source| self.source_access(source))
            .collect()
    }

    pub(crate) fn batch_entry(&self, vm: &Vm) -> Option<&BatchEntry> {
        let batch = self.resources.import_batches.get(vm.status.import.as_ref()?.batch)?;
        batch.status.entries.iter().find(|entry| entry.vm == vm.meta.id)
    }
}

impl Vm {
    /// Returns the host's report on the current order of the VM's import.
    pub fn import_progress(&self) -> Option<&ObservedImport> {
        let (import, seen) = (self.status.import.as_ref()?, self.status.seen.as_ref()?);
        seen.import.as_deref().filter(|seen| seen.number == import.order.number)
    }
}
