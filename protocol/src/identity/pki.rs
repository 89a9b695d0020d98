//! The cluster's CA certificates, and the phases of a CA rotation.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Digest;

/// Number of CAs that a trust bundle remembers. A chain from the newest to the oldest must stay
/// within webpki's limit of six intermediate certificates.
pub const AUTHORITIES_MAX: usize = 6;

/// The phase of a CA rotation, in chronological order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[serde(rename_all = "kebab-case")]
#[derive(Deserialize, strum::Display, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum CaPhase {
    /// Nodes add the new CA to their trusted roots. The old CA still issues certificates.
    Trust,
    /// Nodes replace their certificates with ones from the new CA. Both CAs are trusted.
    Reissue,
    /// No rotation is in progress. Only the newest CA is trusted.
    Stable,
}

/// The version of a [`TrustBundle`]. Every step of a rotation increases it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Encode, Decode, Serialize, Deserialize)]
pub struct TrustEpoch {
    /// Number of the newest CA. The cluster's first CA has number 1.
    pub generation: u32,
    pub phase: CaPhase,
}

/// The certificates (DER) of one CA.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct CaCertificates {
    /// The self-signed certificate.
    pub root: Vec<u8>,
    /// The same name and key, signed by the previous CA (RFC 4210, section 4.4). It lets clients
    /// that trust only an older CA verify the members.
    pub cross: Option<Vec<u8>>,
}

/// The trusted and retired CAs of a cluster. It contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct TrustBundle {
    pub epoch: TrustEpoch,
    /// At most [`AUTHORITIES_MAX`] consecutive generations, newest first.
    pub authorities: Vec<CaCertificates>,
}

impl TrustBundle {
    /// Returns the bundle of a cluster whose first and only CA has the certificate `root` (DER).
    pub fn first(root: Vec<u8>) -> Self {
        let epoch = TrustEpoch { generation: 1, phase: CaPhase::Stable };
        Self { epoch, authorities: vec![CaCertificates { root, cross: None }] }
    }

    /// Returns the bundle that starts a rotation to the CA `next`.
    pub fn rotating_to(mut self, next: CaCertificates) -> Self {
        self.authorities.insert(0, next);
        self.authorities.truncate(AUTHORITIES_MAX);
        self.epoch.generation = self.epoch.generation.saturating_add(1);
        self.in_phase(CaPhase::Trust)
    }

    pub fn in_phase(mut self, phase: CaPhase) -> Self {
        self.epoch.phase = phase;
        self
    }

    /// Cancels a rotation whose new CA does not issue certificates yet.
    pub fn without_pending(self) -> Self {
        if self.epoch.phase != CaPhase::Trust {
            return self;
        }
        let epoch = TrustEpoch { generation: self.issuing_generation(), phase: CaPhase::Stable };
        Self { epoch, authorities: self.authorities.into_iter().skip(1).collect() }
    }

    pub fn is_rotating(&self) -> bool {
        self.epoch.phase != CaPhase::Stable
    }

    /// Returns all CAs with their generations, newest first.
    pub fn generations(&self) -> impl Iterator<Item = (u32, &CaCertificates)> {
        (1..=self.epoch.generation).rev().zip(&self.authorities)
    }

    /// Returns the root certificate (DER) of a trusted or retired CA.
    pub fn root(&self, generation: u32) -> Option<&[u8]> {
        self.generations()
            .find(|(number, _)| *number == generation)
            .map(|(_, ca)| ca.root.as_slice())
    }

    /// Returns the generation of the CA that issues new certificates.
    pub fn issuing_generation(&self) -> u32 {
        self.epoch.generation.saturating_sub(u32::from(self.epoch.phase == CaPhase::Trust))
    }

    /// Returns whether certificates from the CA of `generation` are refused.
    pub fn is_retired(&self, generation: u32) -> bool {
        generation < self.epoch.generation.saturating_sub(u32::from(self.is_rotating()))
    }

    /// Returns the trusted root certificates (DER): two during a rotation, otherwise one.
    pub fn trusted_roots(&self) -> impl Iterator<Item = &[u8]> {
        let trusted = self.generations().filter(|(generation, _)| !self.is_retired(*generation));
        trusted.map(|(_, ca)| ca.root.as_slice())
    }

    /// Returns the status of a node that has saved this bundle and has a certificate from the
    /// issuing CA.
    pub fn target_status(&self) -> TrustStatus {
        let newest = Digest::of(self.root(self.epoch.generation).unwrap_or_default());
        TrustStatus { epoch: self.epoch, newest, issuer: self.issuing_generation() }
    }
}

/// The trust bundle and certificate that a node has saved to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct TrustStatus {
    pub epoch: TrustEpoch,
    /// Digest of the newest root certificate. A restored cluster may reuse an epoch for another CA.
    pub newest: Digest,
    /// Generation of the CA that issued the node's certificate.
    pub issuer: u32,
}
