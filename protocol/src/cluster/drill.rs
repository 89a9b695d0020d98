//! Failure drills: faults that are injected on purpose, for a limited time.

use serde::{Deserialize, Serialize};

use crate::{Bounded as _, Millis, Name};

/// The failure that a drill causes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[derive(Serialize, Deserialize, utoipa::ToSchema, derive_more::Display)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum DrillFault {
    /// The leader drops all packets of members and agents, and refuses API requests.
    #[display("stop the leader")]
    StopLeader {},
    /// The host's agent drops all packets.
    #[display("isolate host {host}")]
    IsolateHost { host: Name },
    /// The agents of the hosts with this `site` label exchange packets only with each other.
    #[display("isolate site {site}")]
    IsolateSite { site: Name },
    /// The host's agent loses and delays packets.
    #[display("degrade the link of host {host} ({loss_percent}% loss, {delay_ms} delay)")]
    DegradeLink {
        host: Name,
        /// Percentage of the packets that are lost in each direction.
        #[serde(default)]
        loss_percent: u8,
        /// Time added to each round trip, up to 5 seconds.
        #[serde(default)]
        delay_ms: Millis,
    },
    /// The VM's domain is forced off, without a change to its desired state.
    #[display("kill VM {vm}")]
    KillVm {
        vm: Name,
        /// The VM's project. Defaults to `default`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        project: Option<Name>,
    },
}

/// Numbers of hosts and VMs that a fault affects. A host counts with all its VMs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlastRadius {
    pub hosts: u32,
    pub vms: u32,
}

/// Request body of `POST /drills`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StartDrill {
    /// The name in the drill file.
    pub experiment: Name,
    pub fault: DrillFault,
    /// Time after which the fault expires, from 1 second to 30 minutes.
    pub duration_ms: Millis,
    /// Time that the cluster gets to recover afterwards, from 1 second to 30 minutes.
    pub recovery_ms: Millis,
    /// The drill is refused if its fault would affect more hosts or VMs.
    pub blast_radius: BlastRadius,
}

impl StartDrill {
    /// Checks the bounds of all fields.
    ///
    /// # Errors
    /// The JSON pointer of the first invalid field, and a message.
    pub fn check(&self) -> Result<(), (String, String)> {
        let is_harmless = matches!(
            self.fault,
            DrillFault::DegradeLink { loss_percent: 0, delay_ms: Millis(0), .. }
        );
        let harmless = is_harmless
            .then(|| ("fault".to_owned(), "needs `loss_percent` or `delay_ms`".to_owned()));
        self.first_breach()
            .or(harmless)
            .map_or(Ok(()), |(field, message)| Err((format!("/{field}"), message)))
    }
}

/// How a drill ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum DrillOutcome {
    /// The hypothesis held.
    Passed,
    /// The cluster did not recover in time.
    Failed,
    /// The drill was ended early.
    Aborted,
}

/// Request body of `POST /drills/{drill}/finish`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillResult {
    pub outcome: DrillOutcome,
    /// The cause of the outcome: 1 to 1,024 bytes without control characters.
    pub reason: String,
}
