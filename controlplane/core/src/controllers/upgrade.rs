//! Raises the cluster version to the newest one that all members support.
//!
//! Members are upgraded one at a time, and any of them may be leader. New commands and changed
//! rules are therefore gated on [`State::version`]: the leader rejects a newer command before it
//! reaches the log. The version changes through a log entry, so all members switch at the same
//! index, also on replay. It never decreases.

use novacron_protocol::MemberId;
use novacron_protocol::version::Version;

use crate::command::{ClusterCommand, Command};
use crate::state::State;

/// Returns a command that raises the cluster version, once all members support a newer one.
/// `negotiated` returns the protocol version in use with a member, or `None` for an unreachable
/// member.
pub fn reconcile(
    state: &State,
    negotiated: impl Fn(MemberId) -> Option<Version>,
) -> Option<Command> {
    let to = state.members().map(|member| negotiated(member.meta.id)).min()??;
    (to > state.version()).then_some(ClusterCommand::Upgrade { to }.into())
}
