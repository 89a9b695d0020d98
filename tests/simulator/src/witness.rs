//! The control plane's side of the messages about leases, as all scenarios simulate it.

use novacron_controlplane_core::command::SiteCommand;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::HostId;
use novacron_protocol::site::register::Proposal;
use novacron_protocol::wire::agent::{Heartbeat, ToAgent};

/// Returns the leader's answer to a heartbeat of `host`, if it gives one.
pub fn acknowledgement(state: &State, host: HostId, beat: &Heartbeat) -> Option<ToAgent> {
    let host = state.host(host).filter(|host| state.acknowledges(host, beat.generation))?;
    Some(ToAgent::Acknowledged { sent: beat.sent, stored: host.status.last_event })
}

/// Returns the command with which the control plane votes on a proposal of `host`.
pub fn vote(host: HostId, proposal: Box<Proposal>) -> Command {
    Command::Site(SiteCommand::Vote { host, proposal })
}

/// Returns the answer to a proposal about the lease of `holder`, once the vote has been applied.
pub fn answer(state: &State, holder: HostId) -> Option<ToAgent> {
    let register = state.witness_register(holder)?.clone().into();
    Some(ToAgent::Vote { installation: state.witness().installation, register })
}
