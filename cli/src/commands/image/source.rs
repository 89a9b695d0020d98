//! Options shared by the commands that download, unpack or convert files.

use std::path::PathBuf;
use std::{env, fs, io};

use novacron_import::{ImportError, Workspace};

use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::output::progress::Progress;

/// The `--work-dir` option.
#[derive(Debug, clap::Args)]
pub(crate) struct WorkDir {
    /// Keep downloads and temporary files in this directory [default: ~/.cache/novacron]
    #[arg(long, value_name = "DIR", env = "NOVACRON_WORK_DIR", hide_env_values = true)]
    work_dir: Option<PathBuf>,
}

impl WorkDir {
    /// Runs `import` in a workspace that is deleted afterwards, also on Ctrl-C.
    pub(crate) fn run<T>(
        &self,
        import: impl FnOnce(&Workspace<'_>, &Progress) -> CliResult<T>,
    ) -> CliResult<T> {
        let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let cache = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")));
        let dir = self
            .work_dir
            .clone()
            .unwrap_or_else(|| cache.unwrap_or_else(|| ".cache".into()).join("novacron"));
        let progress = Progress::start();
        let report = |step: String, detail: String| progress.set(step, detail);
        let workspace = Workspace::new(dir, &report);
        let temp_dir = workspace.temp_dir().to_owned();
        let _hint =
            InterruptHint::with_cleanup(RESUME, Box::new(|| drop(fs::remove_dir_all(temp_dir))));
        import(&workspace, &progress)
    }
}

const RESUME: &str = "repeat the command to resume the import";

impl From<ImportError> for CliError {
    fn from(error: ImportError) -> Self {
        let failure = Self::new(error.to_string());
        match error {
            ImportError::Write { error, .. } if error.kind() != io::ErrorKind::AlreadyExists => {
                failure.hint("choose another directory with --work-dir")
            }
            ImportError::Download { .. } => failure.hint(format!("check the URL, and {RESUME}")),
            ImportError::UnknownFormat(_) => failure.hint("if it is a raw disk, use `novacron image import --raw`"),
            ImportError::Sandbox(_) => failure.hint("conversion needs qemu-img and Linux 5.13 or later; raw and qcow2 disks need neither"),
            _ => failure,
        }
    }
}
