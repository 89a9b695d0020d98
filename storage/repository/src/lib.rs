//! Deduplicated, compressed and encrypted backup repositories.
//!
//! A [`Repository`] keeps backups of disks in an [`ObjectStore`](store::ObjectStore). Any number of
//! processes may back up, restore, verify and prune at the same time, without locks. All calls
//! block. `docs/reference/repository-format.md` specifies the format.

pub mod access;
mod backup;
mod error;
mod format;
mod maintenance;
mod parallel;
mod progress;
mod reader;
mod repository;
mod restore;
mod source;
pub mod store;

pub use backup::BackupRequest;
pub use error::RepositoryError;
#[doc(hidden)]
pub use format::fuzz;
pub use format::key::RepositoryKey;
pub use format::layout::Layout;
pub use format::manifest::{DiskIndex, Manifest};
pub use maintenance::prune::{DEFAULT_GRACE, PruneReport};
pub use maintenance::retention::{RetentionCandidate, RetentionPolicy};
pub use maintenance::sync::SyncReport;
pub use maintenance::verify::VerifyReport;
pub use progress::Progress;
pub use reader::DiskReader;
pub use repository::Repository;
pub use source::{DiskSource, FileSource};
