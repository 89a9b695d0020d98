//! Audit records and the hash chain that links them.

use std::net::IpAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::encoding::codec;
use crate::limits::AUDIT_TEXT_BYTES_MAX;
use crate::{Digest, Name, RequestId, UserId, UtcTime};

/// The API request that caused a command or a refusal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RequestOrigin {
    /// The id in the response's `X-Request-Id` header.
    pub request: RequestId,
    pub address: Option<IpAddr>,
    /// The method and path, without the query string, which may hold secrets.
    pub action: String,
}

impl RequestOrigin {
    /// Describes an HTTP request. A long method or path is truncated.
    pub fn new(request: RequestId, address: Option<IpAddr>, method: &str, path: &str) -> Self {
        Self { request, address, action: bounded([method, path].join(" ")) }
    }
}

/// Truncates the action or detail of an audit record to [`AUDIT_TEXT_BYTES_MAX`].
pub fn bounded(text: String) -> String {
    if text.len() <= AUDIT_TEXT_BYTES_MAX {
        return text;
    }
    (0..=AUDIT_TEXT_BYTES_MAX).rev().find_map(|end| text.get(..end)).unwrap_or("").to_owned()
}

/// How an audited request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum AuditResult {
    /// The request was accepted. An operation that it started can still fail.
    Success,
    /// Authentication, authorization or a rate limit refused the request.
    Denied,
    /// The request was allowed, but returned an error.
    Failed,
}

impl AuditResult {
    pub const ALL: [Self; 3] = [Self::Success, Self::Denied, Self::Failed];
}

/// One record of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AuditRecord {
    /// Position in the log, counted from 1 without gaps.
    pub sequence: u64,
    pub at: UtcTime,
    /// Who made the request, such as `user ann` or `system`.
    pub actor: String,
    /// The actor's id, if it is a user. Unlike a name, an id is never reused.
    pub user: Option<UserId>,
    /// The client's IP address.
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// The id in the response's `X-Request-Id` header; all zeros if there was no single request.
    pub request: RequestId,
    /// The request's method and path, or an action of the control plane.
    pub action: String,
    /// The project that the request acted in; `null` for the cluster.
    pub project: Option<Name>,
    /// The affected object as `KIND/ID`, if it is known.
    pub object: Option<String>,
    pub result: AuditResult,
    /// A description of the change, or the reason for the error.
    pub detail: String,
    /// The hash of the preceding record; all zeros in the first record.
    pub previous: Digest,
    /// The BLAKE3 hash of the bincode encoding of all other fields.
    pub hash: Digest,
}

impl AuditRecord {
    /// Computes the value that [`Self::hash`] must have.
    pub fn compute_hash(&self) -> Digest {
        let Self {
            sequence,
            at,
            actor,
            user,
            address,
            request,
            action,
            project,
            object,
            result,
            detail,
            previous,
            hash: _,
        } = self;
        let who = (sequence, at, actor, user, address, request);
        let what = (action, project, object, result, detail, previous);
        let mut bytes = Vec::with_capacity(512);
        codec::encode_into(&(who, what), &mut bytes).expect("writing to a vector cannot fail");
        Digest::of(&bytes)
    }

    /// The position of the hash chain after this record.
    pub fn link(&self) -> ChainLink {
        ChainLink { sequence: self.sequence, hash: self.hash }
    }

    /// The position of the hash chain that this record claims to follow.
    pub fn previous_link(&self) -> ChainLink {
        ChainLink { sequence: self.sequence.saturating_sub(1), hash: self.previous }
    }
}

/// A position in the audit log's hash chain. Its hash covers all records up to `sequence`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChainLink {
    pub sequence: u64,
    pub hash: Digest,
}

impl Default for ChainLink {
    fn default() -> Self {
        Self { sequence: 0, hash: Digest([0; 32]) }
    }
}

/// Evidence that audit records were changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("record {found} follows record {after}: records were removed or reordered")]
    OutOfOrder { after: u64, found: u64 },
    #[error("record {0} does not match its hash: it was edited")]
    Edited(u64),
    #[error("record {0} does not continue the hash chain: it or earlier records were replaced")]
    Replaced(u64),
}

impl ChainLink {
    /// Verifies that `record` comes next, and returns the position after it.
    ///
    /// # Errors
    /// If the record has the wrong sequence number, hash or predecessor.
    pub fn follow(self, record: &AuditRecord) -> Result<Self, ChainError> {
        if self.sequence.checked_add(1) != Some(record.sequence) {
            Err(ChainError::OutOfOrder { after: self.sequence, found: record.sequence })
        } else if record.compute_hash() != record.hash {
            Err(ChainError::Edited(record.sequence))
        } else if record.previous != self.hash {
            Err(ChainError::Replaced(record.sequence))
        } else {
            Ok(record.link())
        }
    }
}
