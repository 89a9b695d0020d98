//! This member's copy of the cluster CA, and the tasks that carry out a CA rotation.

mod install;
mod progress;
mod store;

pub(crate) use install::TrustInstaller;
pub(crate) use progress::{RotationTracker, prepare_host};
pub use store::AuthorityStore;
