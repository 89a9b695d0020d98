//! Compresses batches of host and VM metrics.
//!
//! Each metric is sent as the difference from its value in the previous batch. A range coder (a
//! form of arithmetic coding) compresses these differences. A session's encoder and decoder must
//! therefore keep identical state.
//!
//! A message holds a sequence number, a checksum of the batch and the compressed data. A message
//! with sequence number 0 is a keyframe, which can be decoded without earlier messages. A keyframe
//! is sent every [`KEYFRAME_INTERVAL`] messages, so the decoder soon recovers from a lost or
//! corrupt message.

mod model;
mod range;

use novacron_protocol::wire::telemetry::{HostSample, SampleBatch, VmSample};
use novacron_protocol::{Timestamp, VmId};

use crate::limits::BATCH_VMS_MAX;
use model::{ColumnModel, TrackedValue};
use range::{BitCoder, BitModel, RangeDecoder, RangeEncoder};

/// Encodes the telemetry batches of one session.
#[derive(Debug, Clone, Default)]
pub struct BatchEncoder {
    state: Box<BatchState>,
    /// Sequence number of the next telemetry message.
    number: u8,
}

/// Decodes the telemetry batches of one session. Uses 5 KiB plus 120 bytes per VM.
#[derive(Debug, Clone, Default)]
pub struct BatchDecoder {
    state: Box<BatchState>,
    /// Sequence number expected on the next telemetry message, or `None` while the decoder waits
    /// for a self-contained message (keyframe).
    number: Option<u8>,
}

/// Error encoding or decoding a telemetry batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("telemetry batch has {0} VMs, more than the limit of {BATCH_VMS_MAX}")]
    TooManyVms(usize),
    /// The batch's VMs must be sorted by id, without duplicates.
    #[error("telemetry batch has unsorted or duplicate VMs")]
    Unsorted,
    #[error("malformed telemetry batch: {0}")]
    Malformed(&'static str),
    /// The telemetry message depends on an earlier message that this decoder did not receive.
    /// Decoding resumes at the next self-contained message (keyframe).
    #[error("telemetry decoder is out of sync until the next keyframe")]
    OutOfSync,
}

/// The previous telemetry batch and the range coder's probability models. The encoder and the
/// decoder keep identical copies.
#[derive(Debug, Clone, Default)]
struct BatchState {
    at: TrackedValue,
    /// Milliseconds between the last two telemetry batches.
    interval: u64,
    host: [TrackedValue; HOST_COLUMNS],
    /// Latest metric values of each VM, sorted by VM id.
    vms: Vec<VmRow>,
    columns: ColumnModels,
}

#[derive(Debug, Clone, Copy)]
struct VmRow {
    id: VmId,
    row: [TrackedValue; VM_COLUMNS],
}

/// Range coder probability models for all fields of a telemetry batch.
#[derive(Debug, Clone, Default)]
struct ColumnModels {
    at: ColumnModel,
    host: [ColumnModel; HOST_COLUMNS],
    vm: [ColumnModel; VM_COLUMNS],
    same_vms: BitModel,
    stays: BitModel,
    joining: ColumnModel,
}

const HOST_COLUMNS: usize = 8;
const VM_COLUMNS: usize = 6;
const HEAD_BYTES: usize = 3;
/// Number of telemetry messages between keyframes, which decode without earlier messages. For 10
/// VMs a keyframe adds about 250 bytes, or 4 bytes per message on average.
pub const KEYFRAME_INTERVAL: u8 = 64;

impl BatchEncoder {
    /// Encodes `batch`. Later messages depend on this one until the next keyframe.
    ///
    /// # Errors
    /// [`BatchError`] if the batch has too many VMs or they are not sorted and unique.
    pub fn encode(&mut self, batch: &SampleBatch) -> Result<Vec<u8>, BatchError> {
        if batch.vms.len() > BATCH_VMS_MAX {
            return Err(BatchError::TooManyVms(batch.vms.len()));
        }
        if !batch.vms.is_sorted_by(|a, b| a.vm < b.vm) {
            return Err(BatchError::Unsorted);
        }
        if self.number == 0 {
            *self.state = BatchState::default();
        }
        let mut coder = RangeEncoder::new();
        self.state.code(&mut coder, Some(batch))?;
        let [low, high] = self.state.check();
        let mut message = vec![self.number, low, high];
        message.extend(coder.finish());
        self.number = (self.number + 1) % KEYFRAME_INTERVAL;
        Ok(message)
    }

    /// Makes the next message a keyframe. Call it if the previous message was not sent.
    pub fn force_keyframe(&mut self) {
        self.number = 0;
    }
}

impl BatchDecoder {
    /// Decodes the next message.
    ///
    /// # Errors
    /// [`BatchError::OutOfSync`] after a lost message; other variants if the message is invalid.
    pub fn decode(&mut self, message: &[u8]) -> Result<SampleBatch, BatchError> {
        let ([number, check @ ..], payload) = message
            .split_first_chunk::<HEAD_BYTES>()
            .ok_or(BatchError::Malformed("truncated header"))?;
        let expected = self.number.take();
        if *number == 0 {
            *self.state = BatchState::default();
        } else if expected != Some(*number) {
            return Err(BatchError::OutOfSync);
        }
        let mut coder = RangeDecoder::new(payload);
        self.state.code(&mut coder, None)?;
        if *check != self.state.check() || coder.unread() > 0 {
            return Err(BatchError::OutOfSync);
        }
        self.number = number.checked_add(1);
        self.state.batch()
    }
}

impl BatchState {
    /// Encodes the telemetry batch `next`, or decodes a batch if `next` is `None`. Stores the
    /// batch's values in `self`, because the following batch is encoded relative to them.
    fn code(
        &mut self,
        coder: &mut impl BitCoder,
        next: Option<&SampleBatch>,
    ) -> Result<(), BatchError> {
        const MALFORMED: BatchError = BatchError::Malformed("value exceeds 64 bits");
        self.code_vms(coder, next)?;
        let before = self.at.value;
        self.at.value = before.wrapping_add(self.interval);
        let at = next.map_or(0, |batch| batch.at.0);
        self.columns.at.code(coder, &mut self.at, at).ok_or(MALFORMED)?;
        self.interval = self.at.value.wrapping_sub(before);
        let host = next.map_or([0; HOST_COLUMNS], |batch| host_row(&batch.host));
        for ((column, number), value) in self.columns.host.iter_mut().zip(&mut self.host).zip(host)
        {
            column.code(coder, number, value).ok_or(MALFORMED)?;
        }
        let rows: Option<Vec<[u64; VM_COLUMNS]>> =
            next.map(|batch| batch.vms.iter().map(vm_row).collect());
        for (at, column) in self.columns.vm.iter_mut().enumerate() {
            for (index, vm) in self.vms.iter_mut().enumerate() {
                let value = rows.as_ref().map_or(0, |rows| rows[index][at]);
                column.code(coder, &mut vm.row[at], value).ok_or(MALFORMED)?;
            }
        }
        Ok(())
    }

    /// Encodes or decodes which VMs were added or removed since the previous telemetry batch. The
    /// previous metric values of an added VM are taken to be zero.
    fn code_vms(
        &mut self,
        coder: &mut impl BitCoder,
        next: Option<&SampleBatch>,
    ) -> Result<(), BatchError> {
        let has = |id: VmId| {
            let found =
                |batch: &SampleBatch| batch.vms.binary_search_by_key(&id, |vm| vm.vm).is_ok();
            next.is_some_and(found)
        };
        let same = next.is_some_and(|batch| {
            batch.vms.iter().map(|vm| vm.vm).eq(self.vms.iter().map(|vm| vm.id))
        });
        if coder.bit(&mut self.columns.same_vms, u32::from(!same)) == 0 {
            return Ok(());
        }
        let stays = &mut self.columns.stays;
        self.vms.retain(|vm| coder.bit(stays, u32::from(!has(vm.id))) == 0);
        let joining: Vec<VmId> = next.map_or(Vec::new(), |batch| {
            let known = |id: &VmId| self.vms.binary_search_by_key(id, |vm| vm.id).is_ok();
            batch.vms.iter().map(|vm| vm.vm).filter(|id| !known(id)).collect()
        });
        let mut count = TrackedValue::default();
        let result = self.columns.joining.code(coder, &mut count, joining.len() as u64);
        result.ok_or(BatchError::Malformed("invalid VM count"))?;
        let count = usize::try_from(count.value).unwrap_or(usize::MAX);
        let total = self.vms.len().saturating_add(count);
        if total > BATCH_VMS_MAX {
            return Err(BatchError::TooManyVms(total));
        }
        for at in 0..count {
            let id = joining.get(at).map_or(0, |id| id.as_uuid().as_u128());
            let high = coder.raw_bits(64, (id >> 64) as u64);
            let id = u128::from(high) << 64 | u128::from(coder.raw_bits(64, id as u64));
            self.vms.push(VmRow { id: vm_id(id), row: [TrackedValue::default(); VM_COLUMNS] });
        }
        self.vms.sort_unstable_by_key(|vm| vm.id);
        match self.vms.is_sorted_by(|a, b| a.id < b.id) {
            true => Ok(()),
            false => Err(BatchError::Malformed("duplicate VM id")),
        }
    }

    /// Returns a 16-bit checksum of the telemetry batch's timestamp and its host and VM metrics.
    fn check(&self) -> [u8; 2] {
        let host = self.host.iter();
        let numbers = host.chain(self.vms.iter().flat_map(|vm| &vm.row));
        let crc = |crc, value: u64| crc32c::crc32c_append(crc, &value.to_le_bytes());
        let check = numbers.fold(crc(0, self.at.value), |sum, number| crc(sum, number.value));
        (check as u16 ^ (check >> 16) as u16).to_le_bytes()
    }

    fn batch(&self) -> Result<SampleBatch, BatchError> {
        let host = host_sample(self.host.map(|number| number.value))?;
        let vms: Result<_, _> = self.vms.iter().map(vm_sample).collect();
        Ok(SampleBatch { at: Timestamp(self.at.value), host, vms: vms? })
    }
}

fn vm_id(id: u128) -> VmId {
    VmId::from_uuid(uuid::Uuid::from_u128(id))
}

fn host_row(sample: &HostSample) -> [u64; HOST_COLUMNS] {
    [
        sample.cpu_busy_permille.into(),
        sample.load1_milli.into(),
        sample.memory_used_bytes,
        sample.memory_total_bytes,
        sample.disk_used_bytes,
        sample.disk_total_bytes,
        sample.net_rx_bytes_per_s,
        sample.net_tx_bytes_per_s,
    ]
}

fn host_sample(row: [u64; HOST_COLUMNS]) -> Result<HostSample, BatchError> {
    const RANGE: BatchError = BatchError::Malformed("value out of range");
    let [busy, load, memory_used, memory_total, disk_used, disk_total, rx, tx] = row;
    Ok(HostSample {
        cpu_busy_permille: busy.try_into().map_err(|_| RANGE)?,
        load1_milli: load.try_into().map_err(|_| RANGE)?,
        memory_used_bytes: memory_used,
        memory_total_bytes: memory_total,
        disk_used_bytes: disk_used,
        disk_total_bytes: disk_total,
        net_rx_bytes_per_s: rx,
        net_tx_bytes_per_s: tx,
    })
}

fn vm_row(sample: &VmSample) -> [u64; VM_COLUMNS] {
    [
        sample.cpu_milli.into(),
        sample.memory_bytes,
        sample.disk_read_bytes_per_s,
        sample.disk_write_bytes_per_s,
        sample.net_rx_bytes_per_s,
        sample.net_tx_bytes_per_s,
    ]
}

fn vm_sample(vm: &VmRow) -> Result<VmSample, BatchError> {
    let [cpu, memory, read, write, rx, tx] = vm.row.map(|number| number.value);
    Ok(VmSample {
        vm: vm.id,
        cpu_milli: cpu.try_into().map_err(|_| BatchError::Malformed("value out of range"))?,
        memory_bytes: memory,
        disk_read_bytes_per_s: read,
        disk_write_bytes_per_s: write,
        net_rx_bytes_per_s: rx,
        net_tx_bytes_per_s: tx,
    })
}

#[cfg(test)]
mod tests;
