//! Decides whether a VM's disks or their replica win when the two are connected again.

use crate::backend::thin::{CopyState, DrbdStatus};

/// The side that has a VM's last writes, as far as the VM's host can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    /// The guest writes to the local disks. A replica that has other writes goes to the trash.
    Local,
    /// A local disk has failed, and the guest has gone on with the replica.
    Replica,
    /// A local disk has failed, and the replica is not on record as ahead. It may be, because the record
    /// is written after the failure.
    InDoubt,
    /// No guest can write to the disks, so DRBD's generation identifiers decide.
    Newer,
}

impl Precedence {
    /// `disks` are the states of all the VM's disks. `is_ahead` may be older than they are.
    pub(super) fn of(disks: impl Iterator<Item = DrbdStatus>, is_ahead: bool) -> Self {
        let disks = Vec::from_iter(disks);
        if is_ahead {
            Self::Replica
        } else if disks.iter().any(lacks_data) {
            Self::InDoubt
        } else if disks.iter().any(|it| it.is_primary && it.disk == CopyState::UpToDate) {
            Self::Local
        } else {
            Self::Newer
        }
    }

    /// Whether `disk` needs a new connection. With `is_elsewhere`, its present one leads to a host that
    /// is no longer the replica host.
    pub(super) fn must_connect(self, disk: &DrbdStatus, is_elsewhere: bool) -> bool {
        let is_lost = disk.peer_disk <= CopyState::Diskless;
        match self {
            Self::Local | Self::Newer => is_lost || is_elsewhere,
            Self::Replica => is_lost,
            // Such a disk cannot overwrite the replica, and DRBD refuses a replica that lacks a write.
            Self::InDoubt => is_lost && lacks_data(disk),
        }
    }
}

/// Whether a guest that uses `disk` depends on the other copy.
fn lacks_data(disk: &DrbdStatus) -> bool {
    disk.is_primary && disk.disk <= CopyState::Inconsistent
}

#[cfg(test)]
mod tests {
    use novacron_protocol::ByteCount;

    use super::CopyState::{Diskless, Inconsistent, UpToDate};
    use super::*;
    use crate::backend::thin::LinkState;

    fn primary(disk: CopyState, peer_disk: CopyState) -> DrbdStatus {
        DrbdStatus {
            port: 21_000,
            link: LinkState::Connected,
            is_primary: true,
            disk,
            peer_disk,
            is_suspended: false,
            out_of_sync: ByteCount::ZERO,
        }
    }

    #[test]
    fn working_disk_does_not_outvote_a_failure_that_is_not_yet_on_record() {
        let root = primary(UpToDate, Diskless);
        assert_eq!(Precedence::of([root].into_iter(), false), Precedence::Local);
        for data in [primary(Diskless, Diskless), primary(Inconsistent, Diskless)] {
            let precedence = Precedence::of([root, data].into_iter(), false);
            assert_eq!(precedence, Precedence::InDoubt);
            assert!(precedence.must_connect(&data, false) && !precedence.must_connect(&root, true));
        }
    }

    #[test]
    fn failed_disk_keeps_the_connection_that_serves_its_guest() {
        let disk = primary(Diskless, UpToDate);
        for is_ahead in [false, true] {
            assert!(!Precedence::of([disk].into_iter(), is_ahead).must_connect(&disk, true));
        }
        assert!(Precedence::Local.must_connect(&primary(UpToDate, UpToDate), true));
    }
}
