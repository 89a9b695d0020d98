//! The join exchange, in which a node trades a join token or an expired certificate for a new
//! certificate.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::federation::peer::{PeerContact, PeeringRequest};
use crate::identity::pki::TrustBundle;
use crate::identity::secret::Secret;
use crate::wire::claim::ClaimRequest;
use crate::wire::join_token::JoinRole;
use crate::{ClusterId, DialAddress, HostId, MemberId, Name, TokenId};

/// The request of a node that has no valid certificate.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum AdmissionRequest {
    Join(JoinRequest),
    Reenrol(ReenrolRequest),
    /// Another cluster asks to become a peer.
    Peer(PeeringRequest),
    Claim(ClaimRequest),
}

/// A host's request to replace a certificate that has expired or whose CA is retired.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ReenrolRequest {
    /// The old certificate (DER).
    pub certificate: Vec<u8>,
    /// Certificate signing request for the new key (PKCS #10 DER).
    pub csr: Vec<u8>,
    /// Signature over `csr`, made with the key of `certificate`.
    pub signature: Vec<u8>,
}

/// A request to join the cluster. It is idempotent: a retry with the same public key and join token
/// gets the same host or member id.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinRequest {
    pub token: TokenId,
    pub secret: Secret,
    pub role: JoinRole,
    /// Certificate signing request (PKCS #10 DER). Only its public key is used.
    pub csr: Vec<u8>,
    pub name: Name,
    /// Listen addresses of a joining member; `None` for a host.
    pub member: Option<MemberAddresses>,
}

/// The listen addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct MemberAddresses {
    /// QUIC address, for members and agents.
    pub cluster: DialAddress,
    /// HTTPS address, for API clients.
    pub api: DialAddress,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum JoinResponse {
    Host(HostWelcome),
    Member(MemberWelcome),
    Rejected(JoinRejection),
    /// The requesting cluster is now a peer of `cluster`.
    Peer {
        cluster: ClusterId,
        contact: PeerContact,
    },
    Claim(ClaimResponse),
}

/// The response to a [`ClaimRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ClaimResponse {
    /// There is no usable claim. The machine learns no more than that.
    Unclaimed,
    /// A secret that only the machine's TPM can decrypt, in the file format of `tpm2_makecredential`.
    TpmChallenge(Vec<u8>),
    Claimed {
        name: Name,
        welcome: HostWelcome,
    },
}

/// Identity, certificates and member addresses for a new host.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HostWelcome {
    pub cluster: ClusterId,
    pub host: HostId,
    /// The new host's certificate (DER), issued for the public key in its join request.
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    pub members: Vec<MemberAddress>,
}

/// Identity, certificates and member addresses for a new member, which starts as a learner.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct MemberWelcome {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    /// The issuing CA's private key (PKCS #8 DER): every member signs host certificates.
    pub ca_key: Vec<u8>,
    pub members: Vec<MemberAddress>,
}

impl std::fmt::Debug for MemberWelcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemberWelcome")
            .field("cluster", &self.cluster)
            .field("member", &self.member)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

/// A member's id and QUIC address.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct MemberAddress {
    pub id: MemberId,
    pub cluster: DialAddress,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum JoinRejection {
    #[error("unknown join token or wrong secret")]
    UnknownToken,
    #[error("the token expired; create a new one with `novacron token create`")]
    Expired,
    #[error("the token has no uses left; create a new one with `novacron token create`")]
    UsedUp,
    #[error("the join token is for the other node role (host or member)")]
    WrongRole,
    #[error("the certificate request is not valid: {0}")]
    BadRequest(String),
    #[error("{0}")]
    Rejected(String),
    #[error("the cluster is temporarily unavailable ({0}); try again")]
    Unavailable(String),
}
