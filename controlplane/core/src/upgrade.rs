//! The cluster's version: the newest that all its members speak.
//!
//! Members are upgraded one at a time, and any of them may lead meanwhile. What a release adds to the log, or changes in
//! the rules of `apply`, waits for [`State::version`]: a command that needs more is refused before it is in the log, and a
//! rule that changes asks the state which one holds. The version is an entry of the log, so all members change their
//! rules at the same index, also when they replay it. It never goes back.

use novacron_protocol::MemberId;
use novacron_protocol::version::{CLUSTER_VERSION, Version};

use crate::command::Command;
use crate::state::State;

/// What raises the version, if it is time. `speaks` gives the newest version of a member that the leader speaks too;
/// `None` for one that it does not hear, which may be of any release.
pub fn reconcile(state: &State, speaks: impl Fn(MemberId) -> Option<Version>) -> Option<Command> {
    let to = state.members().map(|member| speaks(member.id)).min()??;
    (to > state.version() && to >= CLUSTER_VERSION).then_some(Command::Upgrade { to })
}
