//! Reads and switches the power of another host through its BMC. All functions block.
//!
//! Redfish goes through `fence_redfish`. IPMI goes through `ipmitool`, which reads the password from
//! its environment.

use std::io;
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::power::{
    BmcAccess, BmcProtocol, BmcSettings, HostPower, PowerAction, SWITCH_TIMEOUT,
};

use super::metrics::POWER_METRICS;

/// Time for one reading of the power.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why the power of a host is unknown.
#[derive(Debug, thiserror::Error)]
pub enum BmcError {
    #[error(transparent)]
    Failed(#[from] io::Error),
    #[error("the BMC's answer is neither on nor off")]
    UnknownAnswer,
    #[error("the BMC took the request, but the power is not {0} yet")]
    NotSwitched(HostPower),
}

/// Applies `action`, if any, and returns the power that the BMC then reports.
///
/// # Errors
/// If the BMC does not answer, refuses the request, or does not report the result in time.
pub fn apply(bmc: &BmcAccess, action: Option<PowerAction>) -> Result<HostPower, BmcError> {
    let result = match action {
        None => status(bmc, STATUS_TIMEOUT),
        Some(PowerAction::On) => switch(bmc, HostPower::On),
        Some(PowerAction::Off) => switch(bmc, HostPower::Off),
        Some(PowerAction::Cycle) => {
            switch(bmc, HostPower::Off).and_then(|_| switch(bmc, HostPower::On))
        }
    };
    POWER_METRICS.lock().count_bmc_request(result.as_ref().ok().copied());
    result
}

fn switch(bmc: &BmcAccess, wanted: HostPower) -> Result<HostPower, BmcError> {
    let deadline = Instant::now() + SWITCH_TIMEOUT;
    let left = || deadline.saturating_duration_since(Instant::now());
    // Some BMCs refuse to switch to the state that they are in.
    if status(bmc, STATUS_TIMEOUT)? == wanted {
        return Ok(wanted);
    }
    novacron_process::stdout(run(bmc, &wanted.to_string(), left())?)?;
    loop {
        // A BMC may be deaf for a moment while the power changes.
        let seen = status(bmc, left().min(STATUS_TIMEOUT));
        if matches!(seen, Ok(power) if power == wanted) {
            return seen;
        }
        if left() <= POLL_INTERVAL * 2 {
            return Err(BmcError::NotSwitched(wanted));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn status(bmc: &BmcAccess, timeout: Duration) -> Result<HostPower, BmcError> {
    let output = run(bmc, "status", timeout)?;
    match power_of(bmc.settings.protocol, output.status.code(), &output.stdout) {
        Some(power) => Ok(power),
        None => {
            novacron_process::stdout(output)?;
            Err(BmcError::UnknownAnswer)
        }
    }
}

/// Interprets the end of a `status` run. The exit code and the text must agree: a fence agent exits
/// with 2 for "off", but so does Python if it cannot open the script.
fn power_of(protocol: BmcProtocol, code: Option<i32>, stdout: &[u8]) -> Option<HostPower> {
    let text = std::str::from_utf8(stdout).ok()?.lines().next_back()?;
    match (protocol, code?, text) {
        (BmcProtocol::Ipmi, 0, "Chassis Power is on") | (BmcProtocol::Redfish, 0, "Status: ON") => {
            Some(HostPower::On)
        }
        (BmcProtocol::Ipmi, 0, "Chassis Power is off")
        | (BmcProtocol::Redfish, 2, "Status: OFF") => Some(HostPower::Off),
        _ => None,
    }
}

/// Runs the protocol's program with `verb`, which is `status`, `on` or `off`.
fn run(bmc: &BmcAccess, verb: &str, timeout: Duration) -> io::Result<Output> {
    let (mut command, input) = command(bmc, verb);
    novacron_process::run(command.env_remove("NOTIFY_SOCKET"), input.as_bytes(), timeout)
}

/// Returns the command and its input. The password is never among the arguments, which all users see.
fn command(bmc: &BmcAccess, verb: &str) -> (Command, String) {
    let BmcSettings { protocol, address, user, system, insecure, cipher_suite, .. } = &bmc.settings;
    let (text, port, password) = (address.to_string(), address.port(), &bmc.password.0);
    let host = text.rsplit_once(':').map_or(text.as_str(), |(host, _)| host);
    match protocol {
        BmcProtocol::Ipmi => {
            let mut command = Command::new("ipmitool");
            command.args(["-I", "lanplus", "-H", host.trim_matches(['[', ']'])]);
            command.arg("-p").arg(port.to_string()).arg("-U").arg(user);
            // With its default retries, ipmitool takes 20 s to give up.
            command.args(["-E", "-N", "1", "-R", "2"]).env("IPMITOOL_PASSWORD", password);
            command.args(cipher_suite.map(|suite| format!("-C{suite}")));
            command.args(["chassis", "power", verb]);
            (command, String::new())
        }
        BmcProtocol::Redfish => {
            let system = system.as_ref().map(ToString::to_string).unwrap_or_default();
            let tls = if *insecure { "ssl_insecure=1\n" } else { "" };
            // The quotes keep spaces at the ends of a value.
            let input = format!(
                "action={verb}\nip={host}\nipport={port}\nusername=\"{user}\"\n\
                 password=\"{password}\"\nsystems_uri=/redfish/v1/Systems/{system}\n\
                 power_timeout=40\n{tls}"
            );
            let mut command = Command::new("fence_redfish");
            command.env("no_proxy", "*");
            (command, input)
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::power::BmcPassword;

    use super::*;

    #[test]
    fn only_a_clear_answer_means_off() {
        use BmcProtocol::{Ipmi, Redfish};
        assert_eq!(power_of(Ipmi, Some(0), b"Chassis Power is off\n"), Some(HostPower::Off));
        assert_eq!(power_of(Redfish, Some(2), b"Status: OFF\n"), Some(HostPower::Off));
        for (protocol, code, text) in [
            (Redfish, Some(2), ""),
            (Redfish, Some(0), "Status: OFF\n"),
            (Redfish, None, "Status: OFF\n"),
            (Ipmi, Some(1), "Chassis Power is off\n"),
            (Ipmi, Some(0), "Chassis Power is unknown\n"),
        ] {
            assert_eq!(power_of(protocol, code, text.as_bytes()), None, "{code:?} {text}");
        }
    }

    #[test]
    fn password_is_not_on_the_command_line() {
        for protocol in ["ipmi", "redfish"] {
            let json =
                format!(r#"{{"protocol": "{protocol}", "address": "[::1]:1", "user": "a"}}"#);
            let password = BmcPassword("s3cret".to_owned());
            let bmc = BmcAccess { settings: serde_json::from_str(&json).unwrap(), password };
            let (command, input) = command(&bmc, "status");
            assert!(command.get_args().all(|it| !it.to_string_lossy().contains("s3cret")));
            assert!(!input.contains("ssl_insecure"));
        }
    }
}
