//! The traffic that the transport benchmark sends over each transport under test.
//!
//! To measure throughput, the client sends bulk data as fast as possible. The server reports the
//! bytes received every 100 ms. To measure latency, the client sends 50 probes per second, called
//! commands, of 200 bytes each. The server timestamps each probe and sends it back.
//!
//! Client and server use the same [`clock`] and print their measurements as JSON lines (see
//! [`Event`]). To add a transport, implement [`Carrier`] or the simpler [`streams::Streams`].

pub mod arguments;
pub mod bulk;
pub mod clock;
pub mod command;
pub mod event;
pub mod meter;
pub mod sender;
pub mod streams;

pub use arguments::{SendArguments, ServeArguments, Span};
pub use bulk::Feed;
pub use event::Event;
pub use meter::Meter;
pub use sender::{Carrier, Incoming, Outgoing};
