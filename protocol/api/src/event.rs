//! Cluster events.
//!
//! `GET /events` returns a JSON page or, with `Accept: text/event-stream`, server-sent events: `id`
//! is [`EventView::index`], `event` is [`EventView::kind`] and `data` is an [`EventView`]. Only the
//! last event of a log index carries an `id`, so a client that resumes with `Last-Event-ID` misses
//! no event.

use novacron_protocol::{LogIndex, Name, UtcTime};
use serde::{Deserialize, Serialize};

/// A page of events, oldest first. Events of one log entry are never split, so a page can exceed
/// the requested limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EventPage {
    pub items: Vec<EventView>,
    /// Value of the `after` parameter for the next page.
    pub resume_after: LogIndex,
    /// Whether more events are available.
    pub more: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EventView {
    /// Index of the Raft log entry that caused the event.
    pub index: LogIndex,
    /// Position among the events of the same log entry, starting at 0.
    pub ordinal: u32,
    pub at: UtcTime,
    /// Stable event name of the form `object.verb`, such as `vm.created`.
    pub kind: String,
    pub object: ObjectView,
    /// The project of the object; absent for an event of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// Initiator of the event, such as `system`, `user NAME` or `host ID`.
    pub actor: String,
    /// Human-readable description.
    pub message: String,
}

/// The object that an event refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ObjectView {
    /// Object kind: `cluster`, `member`, `host`, `vm`, `image`, `token`, `user` or `operation`.
    pub kind: String,
    /// Object id; `null` for the cluster itself.
    pub id: Option<String>,
}
