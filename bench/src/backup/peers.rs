//! restic and borg, each with its own repository and cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use novacron_tests::lab::process;

use crate::harness::progress;

#[derive(Debug, Clone, Copy)]
pub(super) enum PeerProgram {
    Restic,
    Borg,
    /// borg with the fixed-size chunks that its manual suggests for disk images.
    BorgFixed,
}

impl PeerProgram {
    pub(super) const ALL: [Self; 3] = [Self::Restic, Self::Borg, Self::BorgFixed];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Restic => "restic",
            Self::Borg => "borg",
            Self::BorgFixed => "borg-fixed",
        }
    }
}

pub(super) struct Peer {
    pub(super) program: PeerProgram,
    pub(super) repository: PathBuf,
    dir: PathBuf,
    disk: PathBuf,
}

impl Peer {
    /// Creates an encrypted repository next to `disk`.
    pub(super) fn init(program: PeerProgram, disk: &Path) -> Result<Self> {
        let disk = disk.canonicalize()?;
        let dir = disk.with_file_name(program.name());
        fs::create_dir(&dir)?;
        let peer = Self { program, repository: dir.join("repository"), dir, disk };
        progress(process::output(&mut peer.command("version", "--version"))?.trim());
        process::output(&mut peer.command("init --repository-version 2", "init -e repokey"))?;
        Ok(peer)
    }

    pub(super) fn back_up(&self, name: &str) -> Result<()> {
        let chunker = match self.program {
            PeerProgram::BorgFixed => "--sparse --chunker-params fixed,4194304",
            _ => "",
        };
        let borg = format!("create --compression zstd,3 {chunker} ::{name}");
        let mut command = self.command(&format!("backup --quiet --tag {name}"), &borg);
        process::output(command.arg(&self.disk)).map(drop)
    }

    /// Restores a backup and returns the new disk file.
    pub(super) fn restore(&self, name: &str) -> Result<PathBuf> {
        let restic = format!("restore latest --tag {name} --target .");
        process::output(&mut self.command(&restic, &format!("extract --sparse ::{name}")))?;
        Ok(self.dir.join(self.disk.strip_prefix("/")?))
    }

    fn command(&self, restic: &str, borg: &str) -> Command {
        let (program, line) = match self.program {
            PeerProgram::Restic => ("restic", restic),
            PeerProgram::Borg | PeerProgram::BorgFixed => ("borg", borg),
        };
        let mut command = Command::new(program);
        command.args(line.split_whitespace()).current_dir(&self.dir);
        command.envs(["RESTIC_REPOSITORY", "BORG_REPO"].map(|key| (key, &self.repository)));
        command
            .envs(["RESTIC_CACHE_DIR", "BORG_BASE_DIR"].map(|key| (key, self.dir.join("cache"))));
        command.envs(["RESTIC_PASSWORD", "BORG_PASSPHRASE"].map(|key| (key, "benchmark")));
        command
    }
}
