//! Import errors.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

/// Result of an import step.
pub type ImportResult<T = ()> = Result<T, ImportError>;

/// Why a source cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("cannot write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("cannot download {url}: {reason}")]
    Download { url: String, reason: String },
    #[error("{0:?} is not a checksum such as sha256:HEX, or the URL of a checksum list")]
    ChecksumSyntax(String),
    #[error("{0} is not a disk, an ISO image or an archive in a known format")]
    UnknownFormat(String),
    #[error("cannot run qemu-img in a sandbox: {0}")]
    Sandbox(String),
    /// The file's content is unusable. `reason` continues a sentence that starts with its name.
    #[error("{file} {reason}")]
    Invalid { file: String, reason: String },
}

pub(crate) fn invalid(path: &Path, reason: impl Display) -> ImportError {
    ImportError::Invalid { file: file_name(path), reason: reason.to_string() }
}

pub(crate) fn reading(path: &Path) -> impl Fn(io::Error) -> ImportError {
    move |error| ImportError::Read { path: path.to_owned(), error }
}

pub(crate) fn writing(path: &Path) -> impl Fn(io::Error) -> ImportError {
    move |error| ImportError::Write { path: path.to_owned(), error }
}

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
}
