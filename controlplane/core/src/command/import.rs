//! Raft commands for import batches.

use novacron_protocol::import::batch::{ImportAction, ImportBatchSpec};
use novacron_protocol::import::source::{ImportNote, SourceVmDisk};
use novacron_protocol::{Name, ObjectId};
use serde::{Deserialize, Serialize};

use super::vm::NewVm;
use crate::store::Manifest;

/// A change to an import batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportCommand {
    /// Creates a batch and all its VMs, or nothing.
    Start { batch: Box<Manifest<ImportBatchSpec>>, vms: Vec<NewImport> },
    /// A user's request for the named VMs, or else for all whose import has not ended.
    Steer { batch: ObjectId, action: ImportAction, vms: Vec<Name> },
}

/// One VM of a new batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewImport {
    pub vm: NewVm,
    pub source_id: String,
    pub source_name: String,
    pub disks: Vec<SourceVmDisk>,
    pub converts: bool,
    pub notes: Vec<ImportNote>,
}
