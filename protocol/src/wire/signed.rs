//! A host's desired state with a signature. The leader sends this form to the agent, which stores
//! it on disk.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use super::desired::DesiredSet;
use crate::encoding::codec::{self, CodecError};
use crate::encoding::tagged;
use crate::limits::FRAME_BYTES_MAX;
use crate::{Digest, HostId, VmId};

/// A host's desired state ([`DesiredSet`]), encoded and then signed by the leader.
///
/// The agent verifies and stores the exact bytes that the leader sent. Re-encoding could invalidate
/// the signature, because NovaCron releases may encode the same value differently.
///
/// Each VM is encoded separately, so the agent needs to write only changed VMs to disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SignedDesiredSet {
    /// CBOR encoding of the [`DesiredSet`] with an empty `vms` list.
    pub header: Vec<u8>,
    /// CBOR encoding of each [`DesiredVm`](super::desired::DesiredVm).
    pub vms: BTreeMap<VmId, Vec<u8>>,
    /// Signature over [`Self::signing_input`], together with the signer's public key and the
    /// cluster CA's endorsement of that key.
    pub signature: Vec<u8>,
}

const ENCODES: &str = "a desired set always encodes";

impl SignedDesiredSet {
    /// Encodes a host's desired state without signing it. The `signature` field is left empty.
    pub fn unsigned(set: &DesiredSet) -> Self {
        let header = DesiredSet { vms: Vec::new(), ..set.clone() };
        Self {
            header: tagged::encode(&header).expect(ENCODES),
            vms: set.vms.iter().map(|vm| (vm.id, tagged::encode(vm).expect(ENCODES))).collect(),
            signature: Vec::new(),
        }
    }

    /// Returns the bytes to sign for this desired state. They include the id `host`, so that the
    /// signed state cannot be replayed to another host.
    pub fn signing_input(&self, host: HostId) -> Vec<u8> {
        let digest = Digest::of(&codec::encode(&(&self.header, &self.vms)).expect(ENCODES));
        format!("NovaCron desired set of host {host}: {digest}").into_bytes()
    }

    /// Decodes the host's desired state, without verifying the signature.
    ///
    /// # Errors
    /// If the encoding is malformed, or contains a field that only a newer NovaCron release knows.
    pub fn decode(&self) -> Result<DesiredSet, CodecError> {
        let header = tagged::decode(&self.header, FRAME_BYTES_MAX)?;
        let vms = self.vms.values().map(|vm| tagged::decode(vm, FRAME_BYTES_MAX));
        Ok(DesiredSet { vms: vms.collect::<Result<_, _>>()?, ..header })
    }
}
