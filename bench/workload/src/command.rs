//! The benchmark's command messages, which measure latency. Each has 200 bytes and carries its send
//! time. The server adds the receive time and sends the message back.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};

use crate::Event;
use crate::clock::now_us;

/// Length in bytes of a benchmark command message and of its response.
pub const COMMAND_BYTES: usize = 200;
/// Interval between benchmark command messages, giving 50 per second.
pub const COMMAND_EVERY: Duration = Duration::from_millis(20);

/// Builds a latency probe: a small message that carries its send time, `sent_us`.
pub fn command(sent_us: u64) -> Bytes {
    stamped(sent_us, 0)
}

/// Builds the server's response to the latency probe `command`. The response carries the probe's
/// send time and the current time.
///
/// # Errors
/// If `command` is too short.
pub fn response(command: &[u8]) -> Result<Bytes> {
    let (sent_us, _) = stamps(command)?;
    Ok(stamped(sent_us, now_us()))
}

/// Computes one-way and round-trip latency from the server's `response` to a latency probe. Call
/// this as soon as the response arrives, because the current time counts as the end of the round
/// trip.
///
/// # Errors
/// If the response is too short.
pub fn latency_event(response: &[u8]) -> Result<Event> {
    let (sent_us, received_us) = stamps(response)?;
    Ok(Event::Command {
        sent_us,
        one_way_us: received_us.saturating_sub(sent_us),
        round_trip_us: now_us().saturating_sub(sent_us),
    })
}

fn stamped(sent_us: u64, received_us: u64) -> Bytes {
    let mut message = BytesMut::zeroed(COMMAND_BYTES);
    message[..8].copy_from_slice(&sent_us.to_be_bytes());
    message[8..16].copy_from_slice(&received_us.to_be_bytes());
    message.freeze()
}

fn stamps(message: &[u8]) -> Result<(u64, u64)> {
    let (sent, rest) =
        message.split_first_chunk().context("message is too short for two timestamps")?;
    let received = rest.first_chunk().context("message is too short for two timestamps")?;
    Ok((u64::from_be_bytes(*sent), u64::from_be_bytes(*received)))
}

/// Splits a byte stream into messages of `COMMAND_BYTES` each.
#[derive(Debug, Default)]
pub struct Splitter {
    buffered: BytesMut,
}

impl Splitter {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffered.extend_from_slice(bytes);
    }

    /// Removes and returns the next message, or `None` if it has not fully arrived.
    pub fn pop(&mut self) -> Option<Bytes> {
        (self.buffered.len() >= COMMAND_BYTES)
            .then(|| self.buffered.split_to(COMMAND_BYTES).freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_out_whole_however_they_were_cut() {
        let (first, second) = (command(1), command(2));
        let all = [&first[..], &second[..]].concat();
        let mut splitter = Splitter::default();
        splitter.push(&all[..150]);
        assert_eq!(splitter.pop(), None);
        splitter.push(&all[150..]);
        assert_eq!(splitter.pop(), Some(first));
        assert_eq!(splitter.pop(), Some(second));
        assert_eq!(splitter.pop(), None);
    }

    #[test]
    fn response_yields_one_way_and_round_trip_latency() {
        let sent_us = now_us() - 5_000;
        let event = latency_event(&response(&command(sent_us)).unwrap()).unwrap();
        let Event::Command { one_way_us, round_trip_us, .. } = event else { panic!("{event:?}") };
        assert!(one_way_us >= 5_000 && round_trip_us >= one_way_us, "{one_way_us} {round_trip_us}");
    }

    #[test]
    fn a_short_command_is_refused() {
        assert!(response(&[0; 15]).is_err());
    }
}
