//! `novacron ha`: arms and disarms automatic VM failover.

use clap::Subcommand;
use novacron_api::ha::{DisarmHa, HaView};
use novacron_client::JsonResponse;

use crate::commands::capacity;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;

#[derive(Debug, Subcommand)]
pub(crate) enum HaCommand {
    /// Show whether automatic VM failover is enabled (armed)
    Status,
    /// Show the capacity that is reserved for failover (N+1)
    Capacity,
    /// Suspend automatic VM failover and fencing, for network maintenance
    ///
    /// Run this command before disconnecting hosts. A host that misses the change still stops its
    /// HA VMs when it loses contact with the control plane.
    Disarm {
        /// Record why automatic VM failover is suspended
        #[arg(long, default_value = "disarmed by an operator")]
        reason: String,
    },
    /// Resume automatic VM failover
    Arm,
}

pub(crate) fn run(invocation: &Invocation, command: HaCommand) -> CliResult {
    let client = invocation.client()?;
    let ha: JsonResponse<HaView> = match command {
        HaCommand::Status => client.get("/ha")?,
        HaCommand::Capacity => return capacity::failover_capacity(invocation),
        HaCommand::Disarm { reason } => client.post("/ha/disarm", &DisarmHa { reason })?,
        HaCommand::Arm => client.post_empty("/ha/arm")?,
    };
    invocation.output.show(&ha.value, || Ok(summary(invocation, &ha.view)))
}

fn summary(invocation: &Invocation, ha: &HaView) -> String {
    match (&ha.reason, ha.since) {
        (Some(reason), Some(since)) => {
            let for_how_long = age::since(since, invocation.now);
            format!("disarmed for {for_how_long}: {reason}\n")
        }
        _ => "armed: HA VMs are started elsewhere when their host is lost\n".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;
    use serde_json::json;

    #[test]
    fn disarmed_status_shows_reason_and_duration() {
        let ha = json!({
            "armed": false, "reason": "new switch", "since": "2026-11-21T08:37:00.000Z",
        });
        let ha: HaView = serde_json::from_value(ha).unwrap();
        assert_eq!(summary(&invocation(), &ha), "disarmed for 3m: new switch\n");
        let armed = HaView { armed: true, reason: None, since: None };
        assert!(summary(&invocation(), &armed).starts_with("armed: "));
    }
}
