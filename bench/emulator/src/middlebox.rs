//! A UDP firewall and a NAT that packets pass before they enter the emulated link.

use std::net::Ipv4Addr;

use crate::frame::{Frame, UDP};

/// Firewall policy for UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Udp {
    #[default]
    Open,
    /// UDP packets are dropped without an ICMP error, as by most firewalls.
    Blocked,
}

/// External address and ports under which end B sees end A. Changing the mapping simulates a NAT
/// rebinding: A is unaware, and packets to the old mapping are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NatMapping {
    pub address: Ipv4Addr,
    /// Offset that the NAT adds to the source port of packets from link end A, wrapping on
    /// overflow.
    pub port_shift: u16,
}

/// NAT rule for one direction of the emulated link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Translation {
    #[default]
    None,
    /// Rewrites the source address and port of packets sent by link end A.
    Source(NatMapping),
    /// Rewrites the destination of packets sent to link end A, from `alias` to its real `address`.
    Target { alias: NatMapping, address: Ipv4Addr },
}

/// Firewall and NAT applied to packets before they enter the link.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Middlebox {
    pub(crate) udp: Udp,
    pub(crate) translation: Translation,
}

/// Reason why the middlebox dropped a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DropReason {
    Blocked,
    /// The packet's destination matches no current NAT mapping.
    Unmapped,
}

impl Middlebox {
    pub(crate) fn admit(&self, mut frame: Frame) -> Result<Frame, DropReason> {
        if self.udp == Udp::Blocked && frame.protocol() == UDP {
            return Err(DropReason::Blocked);
        }
        match self.translation {
            Translation::None => {}
            Translation::Source(alias) => frame.translate_source(alias.address, alias.port_shift),
            Translation::Target { alias, address } if frame.target() == alias.address => {
                frame.translate_target(address, alias.port_shift.wrapping_neg());
            }
            Translation::Target { .. } => return Err(DropReason::Unmapped),
        }
        Ok(frame)
    }
}
