//! RPCs that move telemetry from agents to members and between members.

use bincode::{Decode, Encode};

use super::{Coverage, Tier, TimeSpan};
use crate::Timestamp;
use crate::wire::hello::Peer;

/// A telemetry request to a member. Agents may send only `Push` and `Spans`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum TelemetryRequest {
    /// Opens a channel for the calling host's samples. Each frame is an encoded batch.
    Push,
    /// Submits trace spans, encoded as an OTLP export request.
    Spans(Vec<u8>),
    /// Opens a channel for samples that the caller received. Each frame is a source and an encoded
    /// batch.
    Relay,
    /// Asks whether the member can answer queries.
    Status,
    /// Fetches the coverage of every source and tier that the member stores.
    Inventory,
    /// Fetches the oldest rows in `span`. The caller repeats the request for the rest.
    Fetch { source: Peer, tier: Tier, span: TimeSpan },
    /// Evaluates an encoded query on the member's share of the sources.
    Query(Vec<u8>),
    /// Exchanges the record of which samples have been exported to external receivers.
    Exported(Vec<u8>),
}

/// The response to a [`TelemetryRequest`]. `now` is the member's wall-clock time.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum TelemetryResponse {
    /// Accepts a push. Rows in `have` are stored or have expired, and need not be sent.
    Push { now: Timestamp, have: Coverage },
    /// `ready` is true if the member has caught up with the others and has disk space.
    Status { ready: bool, now: Timestamp },
    /// Accepts any other request. The result follows on the stream.
    Body,
}
