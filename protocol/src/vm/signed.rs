//! The signed form of a desired set, as sent to an agent and stored in its journal.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use super::DesiredSet;
use crate::encoding::codec::{self, CodecError};
use crate::encoding::tagged;
use crate::limits::FRAME_BYTES_MAX;
use crate::{Digest, HostId, VmId};

/// An encoded [`DesiredSet`] and the cluster CA's signature over it.
///
/// The signature covers the bytes as the leader encoded them. The agent verifies and stores those
/// bytes, because another release may encode the same value differently. VMs are encoded separately
/// so that the journal rewrites only those that changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SignedDesiredSet {
    /// CBOR encoding of the desired set without its VMs.
    pub header: Vec<u8>,
    /// CBOR encoding of each [`DesiredVm`](super::DesiredVm).
    pub vms: BTreeMap<VmId, Vec<u8>>,
    /// Signature over [`Self::signing_input`].
    pub signature: Vec<u8>,
}

const ENCODES: &str = "a desired set always encodes";

impl SignedDesiredSet {
    /// Encodes `set`, leaving the signature empty.
    pub fn unsigned(set: &DesiredSet) -> Self {
        let header = DesiredSet { vms: Vec::new(), replicas: set.replicas.clone(), ..*set };
        Self {
            header: tagged::encode(&header).expect(ENCODES),
            vms: set.vms.iter().map(|vm| (vm.id, tagged::encode(vm).expect(ENCODES))).collect(),
            signature: Vec::new(),
        }
    }

    /// Returns the message to sign. It includes `host`, so the signature is invalid on other hosts.
    pub fn signing_input(&self, host: HostId) -> Vec<u8> {
        let digest = Digest::of(&codec::encode(&(&self.header, &self.vms)).expect(ENCODES));
        format!("NovaCron desired set of host {host}: {digest}").into_bytes()
    }

    /// Decodes the desired set, without verifying the signature.
    ///
    /// # Errors
    /// If the set is malformed or uses a field of a newer release.
    pub fn decode(&self) -> Result<DesiredSet, CodecError> {
        let header = tagged::decode(&self.header, FRAME_BYTES_MAX)?;
        let vms = self.vms.values().map(|vm| tagged::decode(vm, FRAME_BYTES_MAX));
        Ok(DesiredSet { vms: vms.collect::<Result<_, _>>()?, ..header })
    }
}
