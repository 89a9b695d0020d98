//! One direction of the emulated link: its link model, firewall, NAT and statistics.

use std::sync::Arc;
use std::time::Duration;

use novacron_link::{Counters, Link, LinkConfig};

use crate::frame::{Frame, PacketRun};
use crate::middlebox::{DropReason, Middlebox};

/// Direction in which a packet crosses the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    AToB,
    BToA,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::AToB, Self::BToA];

    pub(crate) fn index(self) -> usize {
        match self {
            Self::AToB => 0,
            Self::BToA => 1,
        }
    }
}

/// Packet counters and delivery timing for one direction of the link. If `late_1ms` grows during a
/// measurement, the machine was overloaded and the measurement is unreliable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficStats {
    pub link: Counters,
    /// UDP packets dropped by the firewall.
    pub blocked: u64,
    /// Packets addressed to an expired NAT mapping.
    pub unmapped: u64,
    /// Frames dropped because they are not IPv4.
    pub non_ipv4: u64,
    /// Packets rejected by the receiving TUN device.
    pub refused: u64,
    /// Packets delivered within 100 us of their due time.
    pub punctual: u64,
    /// Packets delivered between 100 us and 1 ms late.
    pub late_100us: u64,
    pub late_1ms: u64,
    pub lateness_max: Duration,
    /// Sum of actual minus scheduled delivery time over all packets. Early packets reduce the sum.
    pub lateness_us: i64,
    /// Number of reads from the TUN device. With GSO, one read can return many packets.
    pub reads: u64,
    pub writes: u64,
    /// CPU time of the thread that forwards packets in this direction. Includes the kernel's
    /// receive processing, which runs on that thread.
    pub cpu: Duration,
}

/// State of one direction of the emulated link. The thread that forwards packets shares it with the
/// `Emulator`, which changes settings and reads counters.
#[derive(Debug)]
pub(crate) struct DirectionState {
    pub(crate) link: Link<(Arc<Frame>, u16)>,
    pub(crate) middlebox: Middlebox,
    pub(crate) traffic: TrafficStats,
}

impl DirectionState {
    pub(crate) fn new(config: LinkConfig, seed: u64) -> Self {
        Self {
            link: Link::new(config, seed),
            middlebox: Middlebox::default(),
            traffic: TrafficStats::default(),
        }
    }

    /// Enqueues a frame read from the TUN device, including its virtio-net header.
    pub(crate) fn accept(&mut self, now: Duration, received: &[u8]) {
        self.traffic.reads += 1;
        let Some(frame) = Frame::parse(received) else {
            self.traffic.non_ipv4 += 1;
            return;
        };
        let packets = u64::from(frame.packets());
        let frame = match self.middlebox.admit(frame) {
            Ok(frame) => Arc::new(frame),
            Err(DropReason::Blocked) => {
                self.traffic.blocked += packets;
                return;
            }
            Err(DropReason::Unmapped) => {
                self.traffic.unmapped += packets;
                return;
            }
        };
        for packet in 0..frame.packets() {
            self.link.handle_packet(now, frame.packet_bytes(packet), (Arc::clone(&frame), packet));
        }
    }

    /// Takes the packets that the emulated link must deliver by `now + ahead` and appends them to
    /// `runs`. Consecutive packets of one GSO batch share one entry, so that a single write to the
    /// TUN device delivers them.
    pub(crate) fn drain_due(&mut self, now: Duration, ahead: Duration, runs: &mut Vec<PacketRun>) {
        while runs.len() < RUNS_MAX
            && let Some((due, (frame, packet))) = self.link.poll_due(now, ahead)
        {
            self.note_punctuality(now, due);
            if !runs.last_mut().is_some_and(|last| last.extend(&frame, packet)) {
                runs.push(PacketRun { frame, first: packet, last: packet });
            }
        }
    }

    fn note_punctuality(&mut self, now: Duration, due: Duration) {
        let late = now.saturating_sub(due);
        let early = due.saturating_sub(now);
        let traffic = &mut self.traffic;
        traffic.lateness_max = traffic.lateness_max.max(late);
        traffic.lateness_us += late.as_micros() as i64 - early.as_micros() as i64;
        if late > Duration::from_millis(1) {
            traffic.late_1ms += 1;
        } else if late > Duration::from_micros(100) {
            traffic.late_100us += 1;
        } else {
            traffic.punctual += 1;
        }
    }

    pub(crate) fn traffic(&self) -> TrafficStats {
        TrafficStats { link: self.link.counters(), ..self.traffic }
    }
}

/// The link emulator makes at most this many writes to a TUN device before it checks for incoming
/// packets again. That many writes take about 1 ms.
const RUNS_MAX: usize = 256;
