//! The division of a repository into scopes with their own keys, and the signatures of manifests.
//!
//! All keys derive from the repository's key, which stays with the members.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ClusterId, Digest, HostId, Name, ObjectId, Timestamp};

/// The part of a repository that one key encrypts. `Display` gives the name of its folders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum KeyScope {
    /// The backups of release 0.2.0, which the repository's own key encrypts.
    #[default]
    Unscoped,
    ControlPlane,
    Site(SiteScope),
}

/// The backups that one site makes of one project's VMs between two key rotations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteScope {
    pub project: ObjectId,
    /// See [`Self::cluster_tag`].
    pub cluster: u32,
    pub site: SiteTag,
    /// Number of rotations of the site's keys.
    pub generation: u32,
}

impl SiteScope {
    /// Returns the end of a cluster's id, which is its random part.
    pub fn cluster_tag(cluster: ClusterId) -> u32 {
        cluster.as_uuid().as_u128() as u32
    }
}

/// The hash of a site's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SiteTag(pub u64);

impl SiteTag {
    /// Stands for no site, so that no host writes to its scopes.
    pub const NONE: Self = Self(0);

    pub fn of(name: &str) -> Self {
        let digest = Digest::of(name.as_bytes());
        Self(u64::from_be_bytes(*digest.0.first_chunk().expect("a digest has 32 bytes")))
    }
}

const UNSCOPED: &str = "cluster.unscoped";
const CONTROL_PLANE: &str = "cluster.control-plane";

impl KeyScope {
    pub const fn site(&self) -> Option<&SiteScope> {
        match self {
            Self::Site(scope) => Some(scope),
            _ => None,
        }
    }
}

impl fmt::Display for KeyScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unscoped => f.write_str(UNSCOPED),
            Self::ControlPlane => f.write_str(CONTROL_PLANE),
            Self::Site(SiteScope { project, cluster, site, generation }) => {
                write!(f, "{project}.{cluster:08x}.{:016x}.{generation}", site.0)
            }
        }
    }
}

/// Error parsing a [`KeyScope`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid name of a key scope")]
pub struct InvalidScope;

impl FromStr for KeyScope {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        let mut parts = text.split('.');
        let mut site = || {
            Some(Self::Site(SiteScope {
                project: parts.next()?.parse().ok()?,
                cluster: u32::from_str_radix(parts.next()?, 16).ok()?,
                site: SiteTag(u64::from_str_radix(parts.next()?, 16).ok()?),
                generation: parts.next()?.parse().ok()?,
            }))
        };
        let mut all = [Self::Unscoped, Self::ControlPlane].into_iter().chain(site());
        all.find(|scope| scope.to_string() == text).ok_or(InvalidScope)
    }
}

impl From<KeyScope> for String {
    fn from(scope: KeyScope) -> Self {
        scope.to_string()
    }
}

impl TryFrom<String> for KeyScope {
    type Error = InvalidScope;

    fn try_from(text: String) -> Result<Self, InvalidScope> {
        text.parse()
    }
}

/// A 256-bit key that is derived from a repository's key. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, bincode::Encode, bincode::Decode)]
#[derive(derive_more::Debug)]
#[debug("DerivedKey(..)")]
pub struct DerivedKey(pub Digest);

/// The keys of a repository that one host gets. The state names them, and a member fills them in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostKeys {
    /// The host that signs, or `None` for a member.
    pub signer: Option<HostSigner>,
    pub signing: Option<DerivedKey>,
    /// Opens only the repository's `config`, which shows that it is the right repository.
    pub config: Option<DerivedKey>,
    pub scopes: BTreeMap<KeyScope, Option<DerivedKey>>,
    /// The scope for new backups of each project.
    pub writable: BTreeMap<Name, KeyScope>,
}

/// A host between two joins. It gets another signing key when it rejoins.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    bincode::Encode,
    bincode::Decode
)]
pub struct HostSigner {
    pub host: HostId,
    pub enrolment: Timestamp,
}

/// An Ed25519 signature (RFC 8032) of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, bincode::Encode, bincode::Decode)]
pub struct ManifestSignature {
    /// `None` for a member.
    pub signer: Option<HostSigner>,
    pub bytes: Vec<u8>,
}

/// Who has written a manifest, according to its signature.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManifestAuthor {
    /// A member, or any holder of the repository's own key.
    #[default]
    KeyHolder,
    Host(HostSigner),
    /// The signature is missing or wrong.
    Unknown,
}

/// Where a manifest is in its repository, and what it contained when the cluster learned of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredManifest {
    pub scope: KeyScope,
    /// `None` for a backup that release 0.2.0 recorded.
    pub digest: Option<Digest>,
}

crate::impl_tagged!(KeyScope);
