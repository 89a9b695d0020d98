//! Guest workloads for the migration benchmark.

use novacron_tests::lab::guest;

/// Workload of the migrating guest, which has 256 MiB of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum GuestWorkload {
    /// Keep the guest idle, with 96 MiB of random data in memory and 32 MiB on disk
    Resting,
    /// Make the guest continuously write and verify random data in memory and on a 256 MiB disk
    Working,
}

impl GuestWorkload {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Resting => "resting",
            Self::Working => "working",
        }
    }

    /// Kernel command line that starts this workload.
    pub(super) fn cmdline(self) -> String {
        let job = match self {
            Self::Resting => "fill=96",
            Self::Working => guest::AT_WORK,
        };
        format!("{} {job}", guest::CMDLINE)
    }

    pub(super) fn disk_mib(self) -> u64 {
        match self {
            Self::Resting => 32,
            Self::Working => 256,
        }
    }

    /// Returns how many bytes of the test guest's disk have changed after `rounds` iterations of
    /// its workload. Each iteration writes 1 MiB. The result never exceeds the disk size.
    pub(super) fn written_bytes(self, rounds: u64) -> u64 {
        rounds.min(self.disk_mib()) << 20
    }

    /// Whether the console output shows that the guest has filled its disk.
    pub(super) fn is_full(self, console: &str) -> bool {
        console.contains(guest::FILLED) || guest::worked(console) >= self.disk_mib()
    }
}
