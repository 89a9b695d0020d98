//! Typed identifiers and counters.
//!
//! Ids are UUIDv7, so they sort by creation time, and are never reused. Counters (`Generation`,
//! `LogIndex`, `Term`) only increase.

use std::fmt;
use std::str::FromStr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Digest;
use crate::types::repr::serde_as_text_or_bytes;

/// Error parsing an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a {kind} id ({expected})")]
pub struct IdError {
    pub kind: &'static str,
    pub text: String,
    pub expected: &'static str,
}

macro_rules! uuid_id {
    ($($(#[$doc:meta])* $name:ident = $kind:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        #[derive(utoipa::ToSchema)]
        #[schema(value_type = String, format = "uuid")]
        pub struct $name([u8; 16]);

        impl $name {
            pub const fn from_uuid(uuid: Uuid) -> Self {
                Self(uuid.into_bytes())
            }

            pub const fn as_uuid(self) -> Uuid {
                Uuid::from_bytes(self.0)
            }

            /// Returns the 16 bytes of the UUID.
            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.as_uuid().as_hyphenated().fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($kind, ":{}"), self)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                Uuid::try_parse(text).map(Self::from_uuid).map_err(|_| IdError {
                    kind: $kind,
                    text: text.chars().take(64).collect(),
                    expected: "a UUID",
                })
            }
        }

        serde_as_text_or_bytes!($name);
    )*};
}

uuid_id! {
    /// Id of a cluster, assigned when the cluster is initialized.
    ClusterId = "cluster";
    /// Id of a hypervisor host, assigned when its agent joins.
    HostId = "host";
    /// Id of a VM; also the UUID of its libvirt domain.
    VmId = "vm";
    /// Id of a detached volume. A disk gets a new id each time it is detached.
    VolumeId = "volume";
    /// Generic resource id, for kinds of resource that have no dedicated id type.
    ObjectId = "object";
    /// Id of a long-running operation.
    OperationId = "operation";
    /// Id of a join token. Unlike the token's secret, it is public.
    TokenId = "token";
    /// Id of an API user.
    UserId = "user";
    /// Idempotency key of a write to the cluster state. A retry with the same id returns the
    /// original result.
    RequestId = "request";
}

macro_rules! counter {
    ($($(#[$doc:meta])* $name:ident = $kind:literal;)*) => {$(
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        #[derive(utoipa::ToSchema)]
        #[schema(value_type = u64)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns this counter plus one, saturating at `u64::MAX`.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                text.parse().map(Self).map_err(|_| IdError {
                    kind: $kind,
                    text: text.chars().take(64).collect(),
                    expected: "a number",
                })
            }
        }
    )*};
}

counter! {
    /// Version number of a host's desired state. An agent rejects a version older than the one that
    /// it already has.
    Generation = "generation";
    /// Index of a Raft log entry. Also serves as the version of the cluster state after that entry
    /// is applied, and as a cursor into the event history.
    LogIndex = "log index";
    /// Raft term.
    Term = "term";
    /// Id of a control-plane member. Never 0, which Raft reserves as the invalid id.
    MemberId = "member";
}

/// Id of an image: the digest of its manifest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[serde(transparent)]
#[derive(Deserialize, utoipa::ToSchema, derive_more::Display, derive_more::Debug)]
#[schema(value_type = String, pattern = "^[0-9a-f]{64}$")]
#[debug("image:{_0}")]
pub struct ImageId(pub Digest);

impl FromStr for ImageId {
    type Err = crate::types::digest::DigestError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}
