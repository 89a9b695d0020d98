//! Import sources and batches.

use novacron_protocol::import::batch::{ImportBatchSpec, ImportState};
use novacron_protocol::import::job::ImportStep;
use novacron_protocol::import::source::{ImportNote, ImportSourceSpec};
use novacron_protocol::limits::IMPORTS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{Millis, Name, ObjectId, VmId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// Another hypervisor, from which VMs can be imported.
pub type ImportSource = Object<ImportSourceSpec>;

impl Spec for ImportSourceSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "import source";
    const LIMIT: usize = IMPORTS_MAX;
    const SINCE: Version = Version::FEDERATION;
}

/// The VMs of one source that are imported together.
pub type ImportBatch = Object<ImportBatchSpec>;

impl Spec for ImportBatchSpec {
    type Id = ObjectId;
    type Status = BatchStatus;
    type Key = ();
    const NOUN: &str = "import batch";
    const LIMIT: usize = IMPORTS_MAX;
    const SINCE: Version = Version::FEDERATION;
    const IN_PROJECT: bool = true;
}

/// How far the VMs of a batch are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchStatus {
    pub entries: Vec<BatchEntry>,
}

/// One VM of a batch. The entry outlives the VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchEntry {
    pub vm: VmId,
    pub name: Name,
    pub source_name: String,
    pub state: ImportState,
    /// The steps that have been requested, and have not begun.
    pub pending: Vec<ImportStep>,
    /// Whether the source's guest was running when the host last looked.
    pub is_source_running: bool,
    pub is_tested: bool,
    pub error: Option<String>,
    pub warning: Option<String>,
    pub downtime: Option<Millis>,
    pub notes: Vec<ImportNote>,
}

impl BatchEntry {
    /// Whether the VM's host is working on a step.
    pub fn is_working(&self) -> bool {
        use ImportState::{Cancelling, Copying, CuttingOver, Testing};
        matches!(self.state, Copying | Testing | CuttingOver | Cancelling)
    }
}

impl ImportBatch {
    pub fn has_ended(&self) -> bool {
        self.status.entries.iter().all(|entry| entry.state.has_ended())
    }

    /// Returns a VM whose next step may begin now.
    ///
    /// Cutovers run one at a time, and only once all VMs that await one are ready. The VMs of one
    /// application are thus apart for as short a time as possible.
    pub(crate) fn next_entry(&self) -> Option<&BatchEntry> {
        let entries = &self.status.entries;
        let count = |states: &[_]| entries.iter().filter(|it| states.contains(&it.state)).count();
        let has_room =
            count(&[ImportState::Copying, ImportState::Testing]) < self.spec.parallel as usize;
        let may_prepare = |it: &&BatchEntry| {
            let next = it.pending.first();
            has_room && !it.is_working() && next.is_some_and(|step| *step != ImportStep::Cutover)
        };
        let mut awaiting = entries.iter().filter(|it| it.pending.contains(&ImportStep::Cutover));
        let may_cut_over = count(&[ImportState::CuttingOver]) == 0
            && awaiting.clone().all(|it| !it.is_working() && it.pending.len() == 1);
        entries.iter().find(may_prepare).or(awaiting.next().filter(|_| may_cut_over))
    }
}
