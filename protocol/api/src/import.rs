//! Import sources and batches.

use novacron_protocol::import::batch::{ImportAction, ImportBatchSpec, ImportState};
use novacron_protocol::import::source::{ImportNote, ImportSourceSpec, SourceVm};
use novacron_protocol::{Millis, Name, ObjectId, VmId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// An import source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImportSourceView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: ImportSourceSpec,
}

/// One page of the VMs of a source, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SourceVmPage {
    pub items: Vec<SourceVm>,
    /// The number of VMs on all pages.
    pub total: usize,
    /// The `offset` of the next page; absent on the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_offset: Option<usize>,
}

/// A batch of VMs that are imported together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImportBatchView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: ImportBatchSpec,
    /// In the order of the spec.
    pub vms: Vec<BatchVmView>,
    /// Whether any VM has work that is running or queued.
    pub is_busy: bool,
}

/// One VM of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BatchVmView {
    pub id: VmId,
    pub name: Name,
    /// The VM's name on the source.
    pub from: String,
    pub state: ImportState,
    /// Progress of the running copy, in steps of 5.
    pub percent: Option<u8>,
    /// What the VM is waiting for, or why its host is retrying.
    pub detail: Option<String>,
    /// Why the last step failed, or why the import was given up.
    pub error: Option<String>,
    /// A problem that did not stop the import.
    pub warning: Option<String>,
    /// Whether the copy has passed a boot test.
    pub is_tested: bool,
    /// Time from the request to shut the source's guest down until the VM could start here.
    pub downtime_ms: Option<Millis>,
    /// Every setting that the VM does not keep as it is.
    pub notes: Vec<ImportNote>,
}

/// A request for the VMs of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SteerImport {
    pub action: ImportAction,
    /// The VMs, by their new names. The default is all whose import has not ended.
    #[serde(default)]
    pub vms: Vec<Name>,
}
