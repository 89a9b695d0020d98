//! Controls the power of another host, or of this one, on behalf of a member.

use novacron_daemon::systemd;
use novacron_protocol::power::{BmcAccess, PowerAction};
use novacron_protocol::wire::call::{CallRejection, CallResponse};

use crate::blocking;
use crate::power::bmc;

/// Runs to its end even if the caller is lost, so that a cycle does not leave the host off.
pub(super) async fn handle(access: &BmcAccess, action: Option<PowerAction>) -> CallResponse {
    if let Some(action) = action {
        tracing::info!(bmc = %access.settings.address, %action, "switching the power of a host");
    }
    let access = access.clone();
    match blocking::run_long(move || bmc::apply(&access, action)).await {
        Ok(Ok(power)) => CallResponse::Power(power),
        Ok(Err(error)) => CallResponse::Rejected(CallRejection::Rejected(error.to_string())),
        Err(error) => CallResponse::Rejected(CallRejection::Rejected(error.to_string())),
    }
}

pub(super) async fn shut_down() -> CallResponse {
    tracing::info!("the control plane asks this host to power off");
    let asked = blocking::run_long(|| systemd::stop_machine("poweroff")).await;
    match asked.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
        Ok(()) => CallResponse::Done,
        Err(error) => CallResponse::Rejected(CallRejection::Rejected(error.to_string())),
    }
}
