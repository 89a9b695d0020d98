//! Raft commands that record alerts and their delivery.

use novacron_protocol::metrics::alert::Alert;
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::{Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::resources::alert::NotificationId;

/// A change to the alerts or to a receiver's queue. Every command is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlertCommand {
    /// Resolves and fires alerts of `rule`. Then queues each of its unsilenced alerts for the
    /// matching receivers that do not have it yet.
    Transition { rule: Name, fired: Vec<Alert>, resolved: Vec<SeriesLabels> },
    /// Removes a notification that the receiver has accepted.
    Delivered { receiver: ObjectId, id: NotificationId },
    /// Records a failed delivery, and removes the notification unless `retry` is set.
    Failed { receiver: ObjectId, id: NotificationId, error: String, retry: bool },
    /// Queues the overflow alert of `rule` for `receivers`, which match alerts that it stands for.
    Overflow { rule: Name, receivers: Vec<ObjectId> },
}
