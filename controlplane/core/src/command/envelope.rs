//! The content of a Raft log entry: a bincode record that holds the command in CBOR.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::wire::telemetry::trace::TraceParent;
use novacron_protocol::{Digest, HostId, Name, RequestId, Timestamp, VmId};

use super::Command;
use crate::resources::actor::Actor;

/// A Raft command with the user or node that issued it, its timestamp and its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Envelope {
    /// The cluster version that the command requires ([`Command::version`]). The leader rejects the
    /// command if the cluster's version is older.
    pub version: Version,
    /// Wall-clock time of the proposing member.
    pub at: Timestamp,
    pub actor: Actor,
    /// The idempotency key. `None` for commands that are safe to repeat.
    pub request: Option<RequestKey>,
    /// The project in which the command creates VMs, images and volumes. `None` is the default
    /// project.
    pub project: Option<Name>,
    /// The API request that caused the command. A command with an origin is audited.
    pub origin: Option<RequestOrigin>,
    /// The span that proposed the command, if its request is traced.
    pub trace: Option<TraceParent>,
    pub command: Command,
    /// The hosts that the proposer chose, if the command [needs any](Command::needs_hosts). `None`
    /// only in the entries of release 0.2.0.
    pub hosts: Option<BTreeMap<VmId, HostId>>,
}

/// An idempotency key. A retry with the same key gets the result of the first attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RequestKey {
    pub id: RequestId,
    /// Hash of the request's content. If two requests have the same `id` but different hashes, the
    /// second is not a retry and is rejected.
    pub fingerprint: Digest,
}

/// A log entry that this release cannot decode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeCommandError {
    #[error("the command has version {version}; this release supports up to {}", SUPPORTED.newest)]
    TooNew { version: Version },
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl Envelope {
    /// Wraps a command that the control plane issues itself.
    pub fn system(at: Timestamp, command: Command) -> Self {
        Self::from_actor(at, Actor::System, command)
    }

    /// Builds the Raft log entry content for a command that `actor` issued at time `at`.
    pub fn from_actor(at: Timestamp, actor: Actor, command: Command) -> Self {
        Self {
            version: command.version(),
            at,
            actor,
            request: None,
            project: None,
            origin: None,
            trace: None,
            command,
            hosts: Some(BTreeMap::new()),
        }
    }

    pub(crate) fn is_from_0_2(&self) -> bool {
        self.hosts.is_none()
    }

    /// Adds an idempotency key, so that the command is executed at most once.
    #[must_use]
    pub fn once(self, key: RequestKey) -> Self {
        Self { request: Some(key), ..self }
    }

    /// Encodes the command and its metadata as the content of a Raft log entry.
    ///
    /// # Errors
    /// [`CodecError::TooLong`] if the result exceeds [`COMMAND_BYTES_MAX`].
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let bytes = codec::encode(self)?;
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(CodecError::TooLong { len: bytes.len(), max: COMMAND_BYTES_MAX });
        }
        Ok(bytes)
    }

    /// Reads the protocol version of an encoded Raft command without decoding the rest. This also
    /// works for commands from newer releases, because the version is always the first field.
    ///
    /// # Errors
    /// If `bytes` is too long or does not start with a version.
    pub fn version_of(bytes: &[u8]) -> Result<Version, CodecError> {
        codec::decode_prefix(bytes, COMMAND_BYTES_MAX)
    }

    /// Decodes a log entry.
    ///
    /// # Errors
    /// [`DecodeCommandError::TooNew`] if it needs a newer release, or
    /// [`DecodeCommandError::Codec`] if it is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeCommandError> {
        let version = Self::version_of(bytes)?;
        if version > SUPPORTED.newest {
            return Err(DecodeCommandError::TooNew { version });
        }
        codec::decode(bytes, COMMAND_BYTES_MAX).or_else(|error| {
            // An entry of release 0.2.0 ends before `hosts`, and bincode reads a zero as `None`.
            let old = codec::decode(&[bytes, &[0]].concat(), COMMAND_BYTES_MAX + 1);
            old.ok().filter(Self::is_from_0_2).ok_or_else(|| error.into())
        })
    }
}
