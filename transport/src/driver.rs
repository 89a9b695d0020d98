//! The QUIC driver, which runs quinn-proto's state machines on tokio.
//!
//! It replaces the `quinn` crate's driver, which has two drawbacks. Its pacing cannot be replaced.
//! It also copies every write straight into its send buffers, where urgent data cannot overtake
//! earlier data.
//!
//! Our driver keeps data in its own queues until the data can be sent. The congestion controller
//! (ACP) decides how many bytes to send, and the stream scheduler (ASS) decides from which streams.
//! Only those bytes go to quinn-proto. Urgent data therefore waits for at most one burst of bulk
//! data. A burst is the group of packets sent in one system call.
//!
//! Lock order: never lock the endpoint's state while holding a connection's lock.

pub(crate) mod config;
mod congestion;
mod connection;
mod endpoint;
pub(crate) mod fault;
pub(crate) mod hedge_datagram;
mod recv_buffers;
mod relay_window;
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
pub use tunnel::TunnelPipe;
pub(crate) use tunnel::{TunnelMode, configure_socket};
pub(crate) use tunnel_connector::{DialPurpose, IndirectRoute, SEGMENT_BYTES, connect_tcp};
