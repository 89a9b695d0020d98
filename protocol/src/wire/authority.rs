//! The table of what a host may send, and what each message lets it read or change.
//!
//! Members and agents refuse a call unless its row names them. A new message does not compile without
//! a row.

use super::agent::FromAgent;
use super::call::CallRequest;

/// The nodes that accept a message from a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipient {
    Members,
    Hosts,
    /// Only members may send the message.
    Nobody,
}

/// A host's authority for one kind of message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostAuthority {
    /// The name of the message's variant.
    pub message: &'static str,
    pub recipient: Recipient,
    /// What the message lets the host read or change, as a phrase for the documentation.
    pub scope: &'static str,
}

/// Each entry reads `Type { Variant | Variant => Recipient, "scope"; .. }`.
macro_rules! authority {
    ($($type:ident { $($($variant:ident)|+ => $recipient:ident, $scope:literal;)* })*) => {
        /// One row for each variant of [`FromAgent`] and [`CallRequest`].
        pub const HOST_AUTHORITY: &[HostAuthority] = &[$($($(HostAuthority {
            message: stringify!($variant),
            recipient: Recipient::$recipient,
            scope: $scope,
        },)+)*)*];

        $(impl $type {
            /// Returns this message's row in [`HOST_AUTHORITY`].
            pub fn authority(&self) -> HostAuthority {
                match self {
                    $($(Self::$variant { .. } => HostAuthority {
                        message: stringify!($variant),
                        recipient: Recipient::$recipient,
                        scope: $scope,
                    },)+)*
                }
            }
        })*
    };
}

authority! {
    FromAgent {
        Heartbeat | RateMax => Members, "Its own liveness, load and session";
        Inventory => Members, "Its own capacity, address, volumes, trash and pools. Its labels, and the volumes of other sites, have no effect";
        Report => Members, "The state of its own VMs, and the leases and takeovers of its site";
        Replicas => Members, "The state of the replicas that it sends or stores";
        LinkDemand | Transfers => Members, "Its share of its site's uplink";
        Propose => Members, "A vote on its own lease, or on one that it votes on";
    }
    CallRequest {
        RenewCertificate => Members, "A certificate for its own id and enrolment";
        Blob | DeltaBlob | SitePeers => Members,
            "The images of its own VMs and standby VMs, and the packages of an upgrade";
        Telemetry => Members, "Writes the metrics of itself and its VMs, and traces. Reads none";
        ExistingVms => Members, "Whether a VM id is in use";
        AutoConvergeAllowed | Evacuate => Members, "The migration of one of its own VMs";
        RecordBackup => Members, "Backups in the repositories of its site, except those of other hosts' VMs";
        RepositoryObject => Members,
            "Reads the encrypted backups whose key it has, and adds to those of its site. Deletes and replaces none";
        RepositoryKey => Members, "The key of a backup from which one of its VMs is being restored";
        StorageKeys => Members, "The keys of its own disks";
        Relay => Members, "Encrypted packets to and from a host to which it migrates or replicates a VM";
        UnlockKey => Hosts, "The key that unlocks it, which the other hosts of its site keep";
        ScheduleRuns => Members, "The scheduled runs of VMs that have been on it";
        PrepareMigration | ConfirmMigration | ConsoleHistory | Nvram | GrowDisks | ShareReplica | SnapshotData | MigrationCache | CacheExtension
            | MemoryConsumed | MultifdConsumed | AwaitTransfer => Hosts, "The VM that it is migrating to that host";
        MigrationSocket | DeduplicatedSocket => Hosts,
            "The disks, memory and virtual hardware of the VM that it is migrating to that host";
        Replica | ReplicaBase | ReplicaFile | CommitReplica | ConnectReplica => Hosts, "The replica that it sends to that host";
        ImageChunk => Hosts, "An image file whose digest it knows";
        ShareUplink => Hosts, "An entry in the queue of that host's uplink, and the rate that it gets there";
        BandwidthProbe => Hosts, "Nothing; the data is discarded";
        Propose | InstallSnapshot | SnapshotOffset | TransferLeadership | StateDigests | Keys | StoreRootKeys | Trust
            | AuditProgress | AuditBlock | Federation | Upgrade | InjectFault | Maintenance | HostState | Domains | Adopt
            | Volume | Snapshots | Console | ConsoleTail | Screenshot | Guest | GuestAccess | Export | Migration
            | ProbeMigration | BackupFiles | BackupProgress | CopyProgress | Power | ShutDownHost | Relayed
            | Forward | SiteQueue | Drives | FormatDrives | Journal | SystemUpdates | WaitingMachines
            | SourceVms => Nobody, "Nothing";
    }
}
