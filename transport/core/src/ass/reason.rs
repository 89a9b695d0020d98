//! Scheduler decisions and their explanations.

use std::fmt;
use std::time::Duration;

use novacron_protocol::ByteCount;
use novacron_protocol::wire::TrafficClass;

/// Permission for a traffic class to send up to `bytes`. `Display` explains the decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{class} sends {bytes} bytes: {reason}")]
pub struct Grant {
    pub class: TrafficClass,
    pub bytes: u64,
    pub reason: GrantReason,
}

/// Reason why the stream scheduler selected a traffic class to send next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum GrantReason {
    /// The `lease` and `command` traffic classes have priority over all others.
    #[display("urgent class has priority")]
    Urgent,
    /// The `command` traffic class gets a turn so that it does not starve. The higher-priority
    /// `lease` class has reached its limit of bytes sent in a row.
    #[display("lease traffic yields after {run}")]
    AfterLeases { run: ByteCount },
    /// The high-priority traffic classes have used up their byte budget, so a lower-priority class
    /// gets a turn.
    #[display("urgent traffic yields after {run}")]
    AfterUrgent { run: ByteCount },
    /// The traffic class gets a turn so that it does not starve. Other classes had priority to meet
    /// their deadlines, but have reached their limit of bytes sent in a row.
    #[display("deadline traffic yields after {run}")]
    AfterDue { run: ByteCount },
    /// A message would miss its deadline under fair queueing.
    #[display("message deadline is in {slack:.1?}")]
    Deadline { slack: Duration },
    /// A message has already missed its deadline.
    #[display("message deadline missed by {by:.1?}")]
    Overdue { by: Duration },
    /// Fair queueing selected the traffic class. Its share is `weight / of`, where `of` is the
    /// total weight of the classes that are ready to send.
    #[display("fair share, weight {weight} of {of}")]
    Share { weight: u32, of: u32 },
    /// No other traffic class is ready to send.
    #[display("no other class is ready to send")]
    Alone,
}

/// Reason why a traffic class is not currently sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldReason {
    /// The traffic class has no queued data.
    Idle,
    /// The peer's flow control blocks the traffic class.
    FlowControl,
    /// The traffic class reached its rate cap. `until` is the time when sending may resume, or
    /// `None` if the cap allows no traffic at all.
    Cap { until: Option<Duration> },
    /// The connection reached the combined rate cap of all traffic classes.
    SiteCap { until: Option<Duration> },
    /// The traffic class is ready and waiting to be scheduled.
    Turn,
}

impl fmt::Display for HoldReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Idle => f.write_str("no data queued"),
            Self::FlowControl => f.write_str("blocked by the peer's flow control"),
            Self::Cap { until: Some(_) } => f.write_str("class rate cap reached"),
            Self::Cap { until: None } => f.write_str("class rate cap blocks all traffic"),
            Self::SiteCap { until: Some(_) } => f.write_str("site rate cap reached"),
            Self::SiteCap { until: None } => f.write_str("site rate cap blocks all traffic"),
            Self::Turn => f.write_str("waiting to be scheduled"),
        }
    }
}
