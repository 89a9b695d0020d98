//! The cluster transport (DWCP): mutually authenticated sessions over QUIC.
//!
//! An [`Endpoint`] opens and accepts [`Session`]s, which carry messages by traffic class, remote
//! calls and byte [`Channel`]s. [`Links`] keeps a session open to every member. New nodes get their
//! certificate through [`join`], and keep it valid with [`renew`]. [`pki`] holds the cluster CA and
//! node identities.
//!
//! The I/O-free algorithms (congestion control, scheduling, backoff) are in
//! `novacron-transport-core`. All input from peers is size-limited and validated; a peer that
//! violates the protocol is disconnected with a reason.

mod clock;
pub mod close;
pub mod dns;
mod driver;
pub mod endpoint;
pub mod join;
pub mod links;
mod notify;
pub mod pki;
pub mod probe;
pub mod renew;
pub mod session;
pub mod stats;
pub mod telemetry;
pub mod uplinks;
pub mod web;

pub use close::CloseReason;
pub use driver::TunnelPipe;
pub use driver::fault::FAULT_START_DELAY;
pub use endpoint::{
    ConnectError, Endpoint, EndpointOptions, IncomingPeer, JoinError, JoinExchange, RejectedPeer,
    TcpListen,
};
pub use links::{AllMembersGuard, LinkEvent, Links, ReconnectPacing};
pub use novacron_protocol::wire::hello::Peer;
pub use novacron_transport_core::fallback::PacketTransport;
pub use novacron_transport_core::pba::{self, Prediction};
pub use pki::authority::{AuthorityError, ClusterAuthority};
pub use pki::certificate::{PeerCertificate, Serial};
pub use pki::identity::{Identity, IdentityStore, KeyRequest};
pub use pki::revocation::RevokedSet;
pub use session::body::Body;
pub use session::call::IncomingCall;
pub use session::channel::{Channel, ChannelReader, ChannelWriter};
pub use session::{Session, SessionError};
pub use stats::{ClassStats, SessionStats};
