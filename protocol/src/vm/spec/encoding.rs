//! A spec as bytes.
//!
//! Specs stand in the middle of messages, of entries of the log and of snapshots, so nothing can be appended to
//! them. What a spec may have since the first release goes where `cpus_max` was an `Option`: the byte that says
//! whether that is there has a bit for each newer field too. A spec without any has the bytes that it always had,
//! and a release that does not know a field refuses the spec instead of losing it.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use super::{OnDrift, VmSpec};

const CPUS_MAX: u8 = 1;
const MEMORY_MAX: u8 = 1 << 1;
const REPLICATE: u8 = 1 << 2;
const ADOPTS_DRIFT: u8 = 1 << 3;
const KNOWN: u8 = CPUS_MAX | MEMORY_MAX | REPLICATE | ADOPTS_DRIFT;

impl Encode for VmSpec {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let head = (&self.cpus, &self.memory, &self.image, &self.disk);
        (head, &self.labels, &self.host_labels).encode(encoder)?;
        let mut given = 0_u8;
        given |= if self.cpus_max.is_some() { CPUS_MAX } else { 0 };
        given |= if self.memory_max.is_some() { MEMORY_MAX } else { 0 };
        given |= if self.replicate.is_some() { REPLICATE } else { 0 };
        given |= if self.on_drift == OnDrift::Adopt { ADOPTS_DRIFT } else { 0 };
        given.encode(encoder)?;
        if let Some(max) = self.cpus_max {
            max.encode(encoder)?;
        }
        if let Some(max) = self.memory_max {
            max.encode(encoder)?;
        }
        if let Some(every) = self.replicate {
            every.encode(encoder)?;
        }
        (&self.cpu_model, &self.machine, self.firmware, self.display).encode(encoder)?;
        (&self.root, &self.disks, &self.networks, &self.cloud_init).encode(encoder)?;
        (self.iso, self.priority, self.on_disconnect, self.ha).encode(encoder)
    }
}

impl<C> Decode<C> for VmSpec {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (cpus, memory, image, disk, labels, host_labels) = Decode::decode(decoder)?;
        let given = u8::decode(decoder)?;
        if given & !KNOWN != 0 {
            return Err(DecodeError::Other("the spec of a VM has a field of a newer release"));
        }
        // The fields are read in the order in which they stand here.
        Ok(Self {
            cpus,
            memory,
            image,
            disk,
            labels,
            host_labels,
            cpus_max: if_given(given & CPUS_MAX, decoder)?,
            memory_max: if_given(given & MEMORY_MAX, decoder)?,
            replicate: if_given(given & REPLICATE, decoder)?,
            cpu_model: Decode::decode(decoder)?,
            machine: Decode::decode(decoder)?,
            firmware: Decode::decode(decoder)?,
            display: Decode::decode(decoder)?,
            root: Decode::decode(decoder)?,
            disks: Decode::decode(decoder)?,
            networks: Decode::decode(decoder)?,
            cloud_init: Decode::decode(decoder)?,
            iso: Decode::decode(decoder)?,
            priority: Decode::decode(decoder)?,
            on_disconnect: Decode::decode(decoder)?,
            on_drift: if given & ADOPTS_DRIFT == 0 { OnDrift::Reconcile } else { OnDrift::Adopt },
            ha: Decode::decode(decoder)?,
        })
    }
}

bincode::impl_borrow_decode!(VmSpec);

fn if_given<C, D: Decoder<Context = C>, T: Decode<C>>(
    bit: u8,
    decoder: &mut D,
) -> Result<Option<T>, DecodeError> {
    (bit != 0).then(|| T::decode(decoder)).transpose()
}
