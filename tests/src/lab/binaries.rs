//! Locates and builds the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

/// Paths of the control-plane, agent and CLI binaries, and of the build directory.
#[derive(Debug, Clone)]
pub struct Binaries {
    pub member: PathBuf,
    pub agent: PathBuf,
    pub cli: PathBuf,
    /// Cargo's target directory, which also holds the lab's caches and CLI wrappers.
    pub target: PathBuf,
}

impl Binaries {
    /// Uses the binaries in `NOVACRON_BIN_DIR` if set, else builds them with the current profile.
    ///
    /// # Errors
    /// If the build fails or a binary is missing.
    pub fn obtain() -> Result<Self> {
        let (target, profile) = build_dirs()?;
        let dir = match env::var_os("NOVACRON_BIN_DIR") {
            Some(dir) => fs::canonicalize(&dir).with_context(|| format!("find {dir:?}"))?,
            None => {
                static BUILT: OnceLock<Result<(), String>> = OnceLock::new();
                let built = BUILT.get_or_init(|| build().map_err(|error| format!("{error:#}")));
                built.clone().map_err(anyhow::Error::msg)?;
                target.join(profile)
            }
        };
        Self::in_dir(&dir)
    }

    /// Takes the programs in `dir`, which may be those of another release.
    ///
    /// # Errors
    /// If one of them is missing.
    pub fn in_dir(dir: &Path) -> Result<Self> {
        let (dir, target) = (std::path::absolute(dir)?, target_dir()?);
        let program = |name: &str| {
            let path = dir.join(name);
            ensure!(path.is_file(), "{} is not built: run `make build`", path.display());
            Ok(path)
        };
        Ok(Self {
            member: program("novacron-controlplane")?,
            agent: program("novacron-agent")?,
            cli: program("novacron")?,
            target,
        })
    }
}

impl Binaries {
    /// Returns the cache directory of the test guest.
    pub fn guest_cache(&self) -> PathBuf {
        guest_cache(&self.target)
    }
}

/// Returns the test guest's cache directory under `target`.
pub fn guest_cache(target: &Path) -> PathBuf {
    target.join("lab/guest")
}

/// Root of the source tree.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests crate is inside the workspace")
}

/// Cargo's target directory.
///
/// # Errors
/// If Cargo's target directory cannot be derived from the executable's path.
pub fn target_dir() -> Result<PathBuf> {
    build_dirs().map(|(target, _)| target)
}

/// Returns the target directory and profile of the current executable.
fn build_dirs() -> Result<(PathBuf, String)> {
    let exe = env::current_exe()?;
    // Cargo puts a test in `PROFILE/build/PACKAGE/HASH/out`.
    let levels = if exe.parent().is_some_and(|dir| dir.ends_with("out")) { 5 } else { 1 };
    let dir = exe.ancestors().nth(levels).context("a program is in its profile's directory")?;
    let target = dir.parent().context("a profile is in the target directory")?;
    let profile = dir.file_name().context("a profile has a name")?;
    Ok((target.to_owned(), profile.to_string_lossy().into_owned()))
}

fn build() -> Result<()> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let (_, profile) = build_dirs()?;
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--workspace", "--bins"]).current_dir(workspace());
    if profile == "release" {
        command.arg("--release");
    }
    let status = command.status().context("start cargo")?;
    ensure!(status.success(), "the binaries do not build");
    Ok(())
}
