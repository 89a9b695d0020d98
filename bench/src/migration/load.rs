//! What the guests do while they are sent.

use novacron_tests::lab::guest;

/// See the module. Either guest has 256 MiB of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Load {
    /// 96 MiB of noise in its memory and 32 MiB on its disk, which stay as they are.
    Resting,
    /// Writes noise to its memory and all over a disk of 256 MiB as fast as it can, and reads it back.
    Working,
}

impl Load {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Resting => "resting",
            Self::Working => "working",
        }
    }

    /// For the guest's kernel.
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

    /// How much of its disk is new after so many rounds of work, each of which writes the next MiB.
    pub(super) fn written_bytes(self, rounds: u64) -> u64 {
        rounds.min(self.disk_mib()) << 20
    }

    /// Whether the guest of this console has written all of its disk.
    pub(super) fn is_full(self, console: &str) -> bool {
        console.contains(guest::FILLED) || guest::worked(console) >= self.disk_mib()
    }
}
