//! `novacron member autopilot`: configures automatic removal of dead members.

use novacron_api::member::{AutopilotSettings, DEAD_AFTER_MAX, DEAD_AFTER_MIN};
use novacron_client::JsonResponse;
use novacron_protocol::Millis;
use novacron_protocol::types::unit::DurationError;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;

#[derive(Debug, clap::Args)]
pub(crate) struct AutopilotArgs {
    /// Remove control-plane members that stay unreachable for this long (1m to 366d), provided that
    /// at least three voters remain
    #[arg(long, value_name = "DURATION", value_parser = dead_after)]
    remove_dead_after: Option<Millis>,
    /// Disable automatic removal of unreachable control-plane members
    #[arg(long, conflicts_with = "remove_dead_after")]
    off: bool,
}

fn dead_after(text: &str) -> Result<Millis, String> {
    let span: Millis = text.parse().map_err(|error: DurationError| error.to_string())?;
    match (DEAD_AFTER_MIN..=DEAD_AFTER_MAX).contains(&span) {
        true => Ok(span),
        false => Err("must be between 1m and 366d".to_owned()),
    }
}

pub(super) fn run(invocation: &Invocation, options: &AutopilotArgs) -> CliResult {
    const PATH: &str = "/cluster/autopilot";
    let client = invocation.client()?;
    let policy = AutopilotSettings { remove_dead_after_ms: options.remove_dead_after };
    let policy: JsonResponse<AutopilotSettings> =
        match options.off || options.remove_dead_after.is_some() {
            true => client.put(PATH, &policy)?,
            false => client.get(PATH)?,
        };
    let text = match policy.view.remove_dead_after_ms {
        Some(span) => format!(
            "members that are unreachable for {} are removed, if three voters remain\n",
            age::span(span)
        ),
        None => "off: unreachable members are reported but not removed\n".to_owned(),
    };
    invocation.output.print(&policy.value, text)
}
