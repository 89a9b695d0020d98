//! Raises the cluster version, the protocol version that all control-plane members use.
//!
//! During a rolling upgrade, members run different releases but must apply the Raft log
//! identically. New commands and new behaviour therefore stay disabled until [`State::version`] is
//! high enough. Until then, the leader rejects such commands without appending them to the log.
//!
//! Once all members support a newer version, a log entry raises the cluster version. All members
//! thus switch at the same log index, even when they replay the log. The version never decreases.

use novacron_protocol::MemberId;
use novacron_protocol::version::Version;

use crate::command::{ClusterCommand, Command};
use crate::state::State;

/// Returns a command that raises the cluster's protocol version, if all members support a newer
/// one.
///
/// The `negotiated` callback returns the version agreed with a given member, or `None` if that
/// member is unreachable.
pub fn reconcile(
    state: &State,
    negotiated: impl Fn(MemberId) -> Option<Version>,
) -> Option<Command> {
    let to = state.members().map(|member| negotiated(member.meta.id)).min()??;
    (to > state.version()).then_some(ClusterCommand::Upgrade { to }.into())
}
