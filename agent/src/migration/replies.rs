//! Finds the moment at which the other host's libvirt says that it is prepared for a guest.
//!
//! What it sends are messages of libvirt's remote protocol (`src/rpc/virnetprotocol.x`), which never changes:
//!
//! ```text
//! len:u32 program:u32 version:u32 procedure:u32 type:u32 serial:u32 status:u32 payload     (big-endian)
//! ```

use bytes::Buf as _;

/// Reads along.
#[derive(Debug, Default)]
pub(super) struct Replies {
    /// As much of the next header as has come.
    header: Vec<u8>,
    /// What has yet to come of the message before it.
    payload_len: usize,
}

const HEADER_BYTES: usize = 28;
/// `REMOTE_PROGRAM`, `REMOTE_PROC_DOMAIN_MIGRATE_PREPARE3_PARAMS`, `VIR_NET_REPLY` and `VIR_NET_OK`.
const PREPARED: [u32; 4] = [0x2000_8086, 303, 1, 0];

impl Replies {
    /// Takes the next bytes. Says whether they end the header of that reply.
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
    fn the_reply_is_found_however_it_is_cut_and_neither_an_error_nor_a_payload_is_taken_for_it() {
        let prepared = reply(303, 0, b"cookie");
        let before = [reply(1, 0, b""), reply(303, 1, b"no"), reply(60, 0, &prepared)].concat();
        let all = [&before[..], &prepared, &reply(2, 0, b"")].concat();
        for len in 1..=all.len() {
            let mut replies = Replies::default();
            let found = all.chunks(len).enumerate().filter(|(_, chunk)| replies.push(chunk));
            let found: Vec<usize> = found.map(|(at, _)| at).collect();
            assert_eq!(found, [(before.len() + HEADER_BYTES - 1) / len]);
        }
    }
}
