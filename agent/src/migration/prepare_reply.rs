//! Detects the destination libvirt's reply to the Prepare call in the tunneled control stream.
//!
//! Messages of libvirt's remote protocol (`src/rpc/virnetprotocol.x`) have a stable header of seven
//! big-endian `u32`: length, program, version, procedure, type, serial and status.

use bytes::Buf as _;

/// Incremental scanner of libvirt RPC message headers.
#[derive(Debug, Default)]
pub(super) struct PrepareDetector {
    /// The bytes of the next libvirt RPC header received so far.
    header: Vec<u8>,
    /// Bytes of the current libvirt RPC payload that remain to be skipped.
    payload_len: usize,
}

const HEADER_BYTES: usize = 28;
/// Header fields of libvirt's successful reply to a migration's Prepare call: `REMOTE_PROGRAM`,
/// `REMOTE_PROC_DOMAIN_MIGRATE_PREPARE3_PARAMS`, `VIR_NET_REPLY` and `VIR_NET_OK`.
const PREPARED: [u32; 4] = [0x2000_8086, 303, 1, 0];

impl PrepareDetector {
    /// Parses the next `bytes` of the RPC stream from the migration destination's libvirtd. Returns
    /// `true` if it finds the header of a successful reply to libvirt's Prepare call. A header may
    /// be split across calls to this method.
    pub(super) fn push(&mut self, mut bytes: &[u8]) -> bool {
        let mut is_prepared = false;
        while !bytes.is_empty() {
            let skipped = self.payload_len.min(bytes.len());
            self.payload_len -= skipped;
            bytes.advance(skipped);
            let taken = (HEADER_BYTES - self.header.len()).min(bytes.len());
            self.header.extend_from_slice(&bytes[..taken]);
            bytes.advance(taken);
            if self.header.len() == HEADER_BYTES {
                let mut header = self.header.as_slice();
                let [len, program, _, procedure, kind, _, status] =
                    [(); 7].map(|()| header.get_u32());
                is_prepared |= [program, procedure, kind, status] == PREPARED;
                self.payload_len = (len as usize).saturating_sub(HEADER_BYTES);
                self.header.clear();
            }
        }
        is_prepared
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(procedure: u32, status: u32, payload: &[u8]) -> Vec<u8> {
        let header =
            [(HEADER_BYTES + payload.len()) as u32, PREPARED[0], 1, procedure, 1, 7, status];
        [header.map(u32::to_be_bytes).as_flattened(), payload].concat()
    }

    #[test]
    fn only_successful_prepare_reply_is_detected_at_any_chunk_size() {
        let prepared = reply(303, 0, b"cookie");
        let before = [reply(1, 0, b""), reply(303, 1, b"no"), reply(60, 0, &prepared)].concat();
        let all = [&before[..], &prepared, &reply(2, 0, b"")].concat();
        for len in 1..=all.len() {
            let mut replies = PrepareDetector::default();
            let found = all.chunks(len).enumerate().filter(|(_, chunk)| replies.push(chunk));
            let found: Vec<usize> = found.map(|(at, _)| at).collect();
            assert_eq!(found, [(before.len() + HEADER_BYTES - 1) / len]);
        }
    }
}
