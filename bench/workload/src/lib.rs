//! Benchmark workload shared by all transports under test.
//!
//! A sender writes saturating bulk streams and 200-byte commands at 50 per second. The server
//! reports received bytes every 100 ms and timestamps its responses. Both use the same [`clock`]
//! and print [`Event`]s as JSON lines for the harness. A transport implements [`Carrier`] or the
//! simpler [`streams::Streams`].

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
