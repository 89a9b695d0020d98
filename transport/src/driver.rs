//! The QUIC driver: an async runtime around quinn-proto's state machines.
//!
//! quinn's own driver copies writes straight into its send buffers, where later data cannot
//! overtake them, and its pacing cannot be replaced. This driver holds data until it can be sent.
//! For each send, congestion control (ACP) sets a byte budget, the stream scheduler (ASS) picks the
//! streams, and only those bytes go to quinn-proto. Urgent data therefore waits behind at most one
//! burst of bulk data, which is sent in one system call.
//!
//! Lock order: never lock the endpoint's state while holding a connection's.

pub(crate) mod config;
mod congestion;
mod connection;
mod endpoint;
pub(crate) mod hedge_datagram;
mod recv_buffers;
mod router;
mod send_queues;
mod socket;
#[cfg(test)]
mod tests;
mod throughput;
mod tunnel;
mod tunnel_connector;

pub(crate) use connection::{QuicConnection, ReadError, RecvStream, SendStream, WriteError};
pub(crate) use endpoint::{Incoming, QuicEndpoint};
pub(crate) use tunnel_connector::DialPurpose;
