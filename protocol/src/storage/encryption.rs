//! Encryption of the files that VMs have on hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::identity::secret::SymmetricKey;
use crate::{HostId, Name, VmId};

/// Whether a site encrypts all of its VMs, and what a host needs to unlock them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(strum::Display, strum::EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum SiteEncryption {
    /// Only the VMs of projects that ask for it are encrypted.
    #[default]
    Off,
    /// A host unlocks its VMs by itself, with its TPM.
    On,
    /// A host also needs another host of the site, or the control plane.
    Strict,
}

/// What a host must encrypt. The state names the keys, and a member fills them in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DesiredEncryption {
    /// The VMs, standby VMs and replicas whose files must be encrypted.
    pub vms: BTreeSet<VmId>,
    /// See [`SiteEncryption::Strict`].
    pub is_strict: bool,
    /// The host's storage keys. The last one is for new VMs.
    pub keys: Vec<SymmetricKey>,
    /// The unlock keys that the host keeps for the other hosts of a strict site.
    pub peer_keys: BTreeMap<HostId, SymmetricKey>,
}

/// What a host can encrypt, and has encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionReport {
    /// The local pools that are encrypted, or whose file system can encrypt; `None` is the default directory.
    pub pools: BTreeSet<Option<Name>>,
    /// The VMs and replicas of which the host has files, and only encrypted ones.
    pub vms: BTreeSet<VmId>,
    /// Whether the host's keys are sealed to a TPM.
    pub is_sealed: bool,
}

/// Whether the files of a VM are encrypted.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
    strum::Display
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum VmEncryption {
    /// A policy asks for it. Existing disks are encrypted when the VM next starts or migrates.
    Pending,
    Encrypted,
}

/// Derives the key that a host of a strict site needs at boot from its storage key. It opens the host's
/// key files only together with the host's TPM.
pub fn unlock_key(storage_key: &SymmetricKey) -> SymmetricKey {
    SymmetricKey(blake3::derive_key("novacron unlock key", &storage_key.0))
}
