//! Envelope encryption of the confidential values in the replicated state.
//!
//! A member seals (encrypts) a value with a *data key* before proposing it. Data keys are in the
//! state, wrapped (encrypted) with a *root key* from a key file or Vault. A member unlocks a data
//! key by unwrapping it once and keeping it in memory, so requests do not depend on Vault.

mod error;
pub mod identity_files;
pub(crate) mod key_file;
mod keyring;
mod root;
mod storage;
mod tasks;
mod vault;

pub use error::KeyringError;
pub use keyring::Keyring;
pub use novacron_controlplane_core::state::sealed::SealPurpose;
