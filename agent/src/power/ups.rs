//! Reads a UPS with `upsc`, the client of Network UPS Tools.

use std::process::Command;
use std::time::Duration;

use novacron_agent_core::ups::UpsReading;
use novacron_protocol::power::UpsSettings;

use crate::blocking;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the UPS's server. `upsc` also fails if the server has lost contact with the UPS.
pub async fn read(ups: &UpsSettings) -> UpsReading {
    let mut upsc = Command::new("upsc");
    upsc.arg(ups.to_string()).arg("ups.status");
    let run =
        move || novacron_process::run(&mut upsc, &[], TIMEOUT).and_then(novacron_process::stdout);
    match blocking::run_long(run).await {
        Ok(Ok(status)) => UpsReading::from_status(&status),
        Ok(Err(error)) => UpsReading::Unknown(error.to_string()),
        Err(error) => UpsReading::Unknown(error.to_string()),
    }
}
