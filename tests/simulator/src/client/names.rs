//! A client that fights with others for names of users: whoever comes first has one.

use std::time::Duration;

use novacron_controlplane::cluster::Written;
use novacron_controlplane_core::command::NewUser;
use novacron_controlplane_core::user::Role;
use novacron_controlplane_core::{Command, Outcome, RefusalCode, State};
use novacron_protocol::{Digest, Name, UserId};

use super::{Reply, Wish};
use crate::checks::{Act, Answer};
use crate::dice::Dice;

/// Names at a time, and for how long: the history of each stays short.
const NAMES: u64 = 3;
const NAMES_LAST: Duration = Duration::from_secs(40);

#[derive(Debug, Default)]
pub(super) struct Names {
    /// Whose the last name is, as far as is known.
    known: Option<(String, UserId)>,
}

impl Names {
    pub(super) fn think(&mut self, now: Duration, dice: &mut Dice) -> (Wish, Option<Command>) {
        let age = now.as_secs() / NAMES_LAST.as_secs();
        let name = format!("user-{age}-{}", dice.below(NAMES));
        let known = self.known.take().filter(|(known, _)| *known == name);
        let act = match (dice.below(4), known) {
            (0, _) => Act::Take(UserId::from_uuid(dice.uuid())),
            (1 | 2, Some((_, user))) => Act::Free(user),
            _ => Act::Look,
        };
        let command = match act {
            Act::Look => None,
            Act::Free(user) => Some(Command::DeleteUser { user }),
            Act::Take(id) => Some(Command::CreateUser(new_user(id, &name))),
        };
        (Wish::Name { name, act }, command)
    }

    pub(super) fn learn(&mut self, name: &str, act: Act, reply: &Reply) -> Answer {
        let answer = match reply {
            Reply::State(state) => Answer::Seen(owner(state, name)),
            Reply::Written(written) => judge(written),
            Reply::Unavailable => unreachable!("it is asked again"),
            Reply::TooNew => unreachable!("names are as old as the protocol"),
        };
        self.known = match (act, answer) {
            (Act::Take(user), Answer::Done) => Some((name.to_owned(), user)),
            (Act::Look, Answer::Seen(owner)) => owner.map(|owner| (name.to_owned(), owner)),
            _ => None,
        };
        answer
    }
}

fn new_user(id: UserId, name: &str) -> NewUser {
    let name: Name = name.parse().expect("it is a name");
    NewUser { id, name, role: Role::Viewer, secret: Digest([0; 32]) }
}

fn owner(state: &State, name: &str) -> Option<UserId> {
    state.users().find(|user| user.name.as_str() == name).map(|user| user.id)
}

fn judge(written: &Written) -> Answer {
    match &written.applied {
        Ok(Outcome::User(_) | Outcome::Done) => Answer::Done,
        Err(refusal) if matches!(refusal.code, RefusalCode::NameTaken | RefusalCode::NotFound) => {
            Answer::Refused
        }
        other => panic!("an answer of another kind than asked for: {other:?}"),
    }
}
