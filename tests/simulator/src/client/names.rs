//! A simulated client workload that tests linearizability.
//!
//! Clients create, delete and look up API users. They all use the same few user names, so their
//! requests conflict.

use std::time::Duration;

use novacron_controlplane::cluster::WriteResult;
use novacron_controlplane_core::resources::user::{Role, UserSpec};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Outcome, RejectionCode, State};
use novacron_protocol::{Name, UserId};

use super::{ClientIntent, ClientReply};
use crate::checks::{RegisterOp, RegisterResult};
use crate::env::rng::SimRng;

/// Number of user names that the simulated clients share at any one time. The clients switch to new
/// names periodically. This keeps each name's request history short for the linearizability
/// checker.
const NAMES: u64 = 3;
const NAME_ROTATION: Duration = Duration::from_secs(40);

#[derive(Debug, Default)]
pub(super) struct NameWorkload {
    /// The name and id of the user that this client's last request accessed. `None` if the client
    /// did not learn the id.
    known: Option<(String, UserId)>,
}

impl NameWorkload {
    pub(super) fn next_request(
        &mut self,
        now: Duration,
        rng: &mut SimRng,
    ) -> (ClientIntent, Option<Command>) {
        let age = now.as_secs() / NAME_ROTATION.as_secs();
        let name = format!("user-{age}-{}", rng.below(NAMES));
        let known = self.known.take().filter(|(known, _)| *known == name);
        let op = match (rng.below(4), known) {
            (0, _) => RegisterOp::Take(UserId::from_uuid(rng.uuid())),
            (1 | 2, Some((_, user))) => RegisterOp::Free(user),
            _ => RegisterOp::Read,
        };
        let command = match op {
            RegisterOp::Read => None,
            RegisterOp::Free(user) => Some(Command::delete::<UserSpec>(user, None)),
            RegisterOp::Take(id) => Some(Command::create(new_user(id, &name))),
        };
        (ClientIntent::Name { name, op }, command)
    }

    pub(super) fn handle_reply(
        &mut self,
        name: &str,
        op: RegisterOp,
        reply: &ClientReply,
    ) -> RegisterResult {
        let result = match reply {
            ClientReply::State(state) => RegisterResult::Seen(owner(state, name)),
            ClientReply::Written(written) => result_of(written),
            ClientReply::Unavailable => unreachable!("unavailable requests are retried"),
            ClientReply::TooNew => unreachable!("every release supports user commands"),
        };
        self.known = match (op, result) {
            (RegisterOp::Take(user), RegisterResult::Done) => Some((name.to_owned(), user)),
            (RegisterOp::Read, RegisterResult::Seen(owner)) => {
                owner.map(|owner| (name.to_owned(), owner))
            }
            _ => None,
        };
        result
    }
}

fn new_user(id: UserId, name: &str) -> Manifest<UserSpec> {
    let name: Name = name.parse().expect("the name is valid");
    Manifest::new(id, name, UserSpec::local(Some(Role::Viewer)))
}

fn owner(state: &State, name: &str) -> Option<UserId> {
    state.users().find(|user| user.meta.name.as_str() == name).map(|user| user.meta.id)
}

fn result_of(written: &WriteResult) -> RegisterResult {
    match &written.applied {
        Ok(Outcome::Stored(_) | Outcome::Done) => RegisterResult::Done,
        Err(rejection)
            if matches!(rejection.code, RejectionCode::NameTaken | RejectionCode::NotFound) =>
        {
            RegisterResult::Rejected
        }
        other => panic!("unexpected response: {other:?}"),
    }
}
