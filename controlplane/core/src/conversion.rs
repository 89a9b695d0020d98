//! Replays the log entries that release 0.2.0 left in a data directory or a backup.
//!
//! That release ranked hosts while it applied a command, so its entries do not name them. They
//! replay correctly only with its ranking: until 0.3.0 is released, a change to the scores must
//! keep the old ones for this module.

use novacron_protocol::LogIndex;

use crate::command::Envelope;
use crate::outcome::ApplyResult;
use crate::scheduler::proposal;
use crate::state::State;

/// Like [`State::apply`], for an entry that may be from release 0.2.0.
///
/// # Errors
/// If the state does not allow the command.
pub fn apply(state: &mut State, index: LogIndex, envelope: &Envelope) -> ApplyResult {
    match envelope.is_from_0_2() {
        true => state.apply_with(index, envelope, &proposal::best_host),
        false => state.apply(index, envelope),
    }
}
