//! Commands on the trash.

use novacron_protocol::{Millis, ObjectId, OperationId};
use serde::{Deserialize, Serialize};

use super::vm::{NewVm, StartPolicy};

/// Restores, purges or expires trash entries. A volume is restored by a call to its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashCommand {
    /// Makes a VM from an entry: the original if `vm` has its id, and otherwise a copy.
    RestoreVm {
        entry: ObjectId,
        vm: NewVm,
    },
    /// Gives an entry's files back to its VM, or takes back a deletion that has not ended.
    RestoreInPlace {
        entry: ObjectId,
        start: StartPolicy,
        operation: OperationId,
    },
    /// Returns a backup to the catalog, and protects it from the next prune.
    RestoreBackup {
        entry: ObjectId,
    },
    Purge {
        entry: ObjectId,
    },
    SetRetention(Millis),
    /// Records that this much time has passed, and purges what has expired.
    Age(Millis),
}
