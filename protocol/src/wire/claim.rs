//! Admission of machines that hold no secret.
//!
//! Such a machine knows only a [`ClusterContact`]. It repeats a [`ClaimRequest`] until an admin has claimed it by
//! the [`ClaimCode`] on its screen, or by the key of its TPM. A claim is a join token that names the machine
//! instead of handing out a secret.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::encoding::codec;
use crate::identity::secret::Secret;
use crate::limits::{HELLO_BYTES_MAX, MEMBERS_MAX};
use crate::types::repr::serde_as_text;
use crate::{ByteCount, ClusterId, DialAddress, Digest, Millis, Name};

const CONTACT_PREFIX: &str = "novacron-cluster1.";
/// The longest pause of a machine between two requests.
pub const CLAIM_INTERVAL_MAX: Millis = Millis(60_000);

/// Where a cluster is, and how to recognize it. It holds no secret. The text form is `novacron-cluster1.` and the
/// encoded value in URL-safe base64.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ClusterContact {
    pub cluster: ClusterId,
    /// SHA-256 of the cluster CA's certificate (DER).
    pub ca_fingerprint: [u8; 32],
    /// QUIC addresses of members; at least one.
    pub members: Vec<DialAddress>,
}

/// Error parsing a [`ClusterContact`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid cluster contact; get it with `novacron host image --print`")]
pub struct ClusterContactError;

impl fmt::Display for ClusterContact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = codec::encode(self).map_err(|_| fmt::Error)?;
        write!(f, "{CONTACT_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for ClusterContact {
    type Err = ClusterContactError;

    fn from_str(text: &str) -> Result<Self, ClusterContactError> {
        // It is printed as a kernel parameter.
        let text = text.trim().trim_start_matches("novacron.cluster=");
        let body = text.strip_prefix(CONTACT_PREFIX).ok_or(ClusterContactError)?;
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|_| ClusterContactError)?;
        let contact = codec::decode::<Self>(&bytes, HELLO_BYTES_MAX).ok();
        contact
            .filter(|it| (1..=MEMBERS_MAX).contains(&it.members.len()))
            .ok_or(ClusterContactError)
    }
}

/// The first 64 bits of the digest of a machine's public key, such as `7c1e-09b4-d2a8-53f0`.
///
/// It is no secret. It proves nothing without the private key, and a second key with a given code costs 2^64 tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, utoipa::ToSchema)]
#[schema(value_type = String, example = "7c1e-09b4-d2a8-53f0")]
pub struct ClaimCode(u64);

/// Error parsing a [`ClaimCode`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a claim code has 16 digits from 0-9 and a-f, such as 7c1e-09b4-d2a8-53f0")]
pub struct ClaimCodeError;

impl ClaimCode {
    pub fn of_key(key: Digest) -> Self {
        Self(u64::from_be_bytes(*key.0.first_chunk().expect("a digest has 32 bytes")))
    }

    /// The first group of digits, which tells machines apart but cannot claim one.
    pub fn prefix(self) -> String {
        format!("{:04x}", self.0 >> 48)
    }
}

impl fmt::Display for ClaimCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d] = [48, 32, 16, 0].map(|shift| (self.0 >> shift) & 0xffff);
        write!(f, "{a:04x}-{b:04x}-{c:04x}-{d:04x}")
    }
}

impl FromStr for ClaimCode {
    type Err = ClaimCodeError;

    fn from_str(text: &str) -> Result<Self, ClaimCodeError> {
        let digits = text.replace(['-', ' '], "");
        let is_valid = digits.len() == 16 && digits.bytes().all(|it| it.is_ascii_hexdigit());
        u64::from_str_radix(&digits, 16).ok().filter(|_| is_valid).map(Self).ok_or(ClaimCodeError)
    }
}

serde_as_text!(ClaimCode);

/// SHA-256 of a TPM's RSA 2048 endorsement key, as a DER `SubjectPublicKeyInfo`. That is the key in the
/// manufacturer's certificate (TCG EK Credential Profile, template L-1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(derive_more::Display)]
#[serde(transparent)]
pub struct TpmKeyHash(pub Digest);

/// Identifies the machine that a claim admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum ClaimedMachine {
    Code(ClaimCode),
    TpmKey(TpmKeyHash),
}

/// The part of a join token that makes it a claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostClaim {
    pub machine: ClaimedMachine,
    /// The name that the host gets.
    pub name: Name,
}

/// A machine's request to become a host. It is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ClaimRequest {
    /// Certificate signing request (PKCS #10 DER). Only its public key is used.
    pub csr: Vec<u8>,
    pub facts: MachineFacts,
    pub tpm: Option<TpmEvidence>,
}

/// What a machine says about itself. Nothing proves it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(utoipa::ToSchema)]
pub struct MachineFacts {
    /// Manufacturer and product, from SMBIOS.
    pub model: String,
    pub serial: String,
    pub cpus: u32,
    pub memory: ByteCount,
}

/// A machine's part in credential activation (TPM 2.0 Library, part 1, "Credential Protection").
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TpmEvidence {
    /// See [`TpmKeyHash`].
    pub endorsement_key: Vec<u8>,
    /// The TPM's name, by SHA-256, of any key in it. Activation needs one.
    pub key_name: [u8; 34],
    /// The secret in the member's latest challenge.
    pub answer: Option<Secret>,
}

/// A machine that has recently asked a member to be claimed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct WaitingMachine {
    pub code: ClaimCode,
    pub facts: MachineFacts,
    /// The address from which the member got the request.
    pub address: IpAddr,
    pub waiting_for: Millis,
    /// Why a claim for this machine does not admit it.
    pub obstacle: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_read_as_people_type_it() {
        let code: ClaimCode = "7C1E 09B4-d2a853f0".parse().unwrap();
        assert_eq!(
            (code.to_string().as_str(), code.prefix().as_str()),
            ("7c1e-09b4-d2a8-53f0", "7c1e")
        );
        for wrong in ["7c1e", "7c1e-09b4-d2a8-53f00", "+c1e-09b4-d2a8-53f0", "7c1e-O9b4-d2a8-53f0"]
        {
            assert_eq!(wrong.parse::<ClaimCode>(), Err(ClaimCodeError));
        }
    }

    #[test]
    fn a_contact_needs_all_of_its_text_and_a_member() {
        let cluster = ClusterId::from_uuid(uuid::Uuid::from_u128(1));
        let members = vec!["cp.example.org:7410".parse().unwrap()];
        let contact = ClusterContact { cluster, ca_fingerprint: [9; 32], members };
        let text = contact.to_string();
        assert_eq!(text.parse(), Ok(contact.clone()));
        assert!((0..text.len()).all(|cut| text[..cut].parse::<ClusterContact>().is_err()));
        let empty = ClusterContact { members: Vec::new(), ..contact };
        assert!(empty.to_string().parse::<ClusterContact>().is_err());
    }
}
