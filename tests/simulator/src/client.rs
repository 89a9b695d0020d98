//! A client of the API: asks any member, tries again elsewhere with the same request key, and notes what
//! it was told. What it wants is up to its mind.

mod fleet;
mod names;

use std::time::Duration;

use novacron_controlplane::cluster::Written;
use novacron_controlplane_core::command::RequestKey;
use novacron_controlplane_core::{Actor, Command, Envelope, State};
use novacron_protocol::{Digest, OperationId, RequestId, Timestamp, VmId};

use self::fleet::Fleet;
use self::names::Names;
use crate::case::Case;
use crate::checks::{Act, Deed};
use crate::dice::Dice;

/// What a client asks a member.
#[derive(Debug, Clone)]
pub enum Ask {
    /// To have this done.
    Write(Box<Envelope>),
    /// For the state, with everything in it that was acknowledged before.
    Read,
}

/// What a member answers.
#[derive(Debug, Clone)]
pub enum Reply {
    Written(Written),
    State(Box<State>),
    /// Not done: not all members are upgraded.
    TooNew,
    /// Perhaps done, perhaps not.
    Unavailable,
}

/// What a client wants to come of its request.
#[derive(Debug, Clone)]
pub enum Wish {
    /// Something with a name that others want as well.
    Name { name: String, act: Act },
    /// Something with VMs or hosts.
    Fleet {
        operation: Option<OperationId>,
        /// A VM that may be halted for it.
        halts: Option<VmId>,
    },
}

/// How long a client waits for a member before it asks another.
const TRY: Duration = Duration::from_millis(1_500);
/// How long it goes on with one request. Longer than most faults last.
const PATIENCE: Duration = Duration::from_secs(45);
/// Longest pause between requests of a burst.
const BURST_PAUSE: Duration = Duration::from_millis(5);
/// Clients often wait for the same moment: what they want then meets.
const RUSH_EVERY_S: u64 = 2;
/// Longest pause before it asks again where there was no leader.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// One client, which does one thing at a time.
#[derive(Debug)]
pub struct Client {
    place: usize,
    dice: Dice,
    mind: Mind,
    /// Counts its requests; answers to older ones are passed over.
    pub request: u64,
    /// Counts its turns; only the newest that was planned counts.
    pub turn: u64,
    doing: Option<Doing>,
    /// Pauses between two requests are up to this, but for bursts.
    pause: Duration,
}

#[derive(Debug)]
enum Mind {
    Names(Names),
    Fleet(Fleet),
}

#[derive(Debug)]
struct Doing {
    wish: Wish,
    ask: Ask,
    key: RequestId,
    begun: Duration,
}

/// What a client does when it is its turn.
#[derive(Debug)]
pub enum Move {
    /// Ask that member, and come back when there is no answer by then.
    Ask { member: usize, ask: Ask, until: Duration },
    /// Nothing any more.
    Rest,
    /// It gave up.
    GiveUp { name: String, deed: Deed },
}

/// What a client was told at last.
#[derive(Debug)]
pub struct Told {
    pub wish: Wish,
    /// For wishes about names.
    pub deed: Option<Deed>,
    /// Of a write: where it is in the log.
    pub written: Option<(Written, RequestId)>,
}

impl Client {
    /// Every other client works with VMs.
    pub fn new(place: usize, case: &Case, mut dice: Dice) -> Self {
        let pause = Duration::from_secs([2, 5, 10][dice.index(3)]);
        let mind = match place % 2 {
            0 => Mind::Names(Names::default()),
            _ => Mind::Fleet(Fleet::new(place, case)),
        };
        Self { place, dice, mind, request: 0, turn: 0, doing: None, pause }
    }

    pub fn is_idle(&self) -> bool {
        self.doing.is_none()
    }

    /// What it wants now.
    pub fn wish(&self) -> Option<&Wish> {
        self.doing.as_ref().map(|doing| &doing.wish)
    }

    /// Goes on with its request, or thinks of one. After `last` it begins none.
    pub fn poll(&mut self, now: Duration, members: usize, last: Duration) -> Move {
        self.turn += 1;
        if self.doing.is_none() {
            if now >= last {
                return Move::Rest;
            }
            self.request += 1;
            self.doing = Some(self.think(now));
        }
        let doing = self.doing.as_ref().expect("it was just thought of");
        if now >= doing.begun + PATIENCE
            && let Some(Doing { wish: Wish::Name { name, act }, begun, .. }) =
                self.doing.take_if(is_of_names)
        {
            return Move::GiveUp { name, deed: Deed { client: self.place, begun, act, end: None } };
        }
        let ask = self.doing.as_ref().expect("it goes on with it").ask.clone();
        Move::Ask { member: self.dice.index(members), ask, until: now + TRY }
    }

    /// Takes an answer to its present request, which may be that it has to go on asking; and when its
    /// next turn is.
    pub fn handle_reply(&mut self, now: Duration, reply: Reply) -> (Option<Told>, Duration) {
        self.turn += 1;
        let told = self.take_reply(now, reply);
        let (from, pause) = match (&told, self.dice.below(4)) {
            (None, _) => (now, RETRY_PAUSE),
            (_, 0) => (now, BURST_PAUSE),
            (_, 1) => (
                Duration::from_secs(now.as_secs() / RUSH_EVERY_S * RUSH_EVERY_S + RUSH_EVERY_S),
                BURST_PAUSE,
            ),
            _ => (now, self.pause),
        };
        (told, from + self.dice.duration(Duration::from_millis(1)..pause))
    }

    fn take_reply(&mut self, now: Duration, reply: Reply) -> Option<Told> {
        if matches!(reply, Reply::Unavailable) {
            return None;
        }
        let Doing { wish, key, begun, .. } = self.doing.take()?;
        let deed = match (&mut self.mind, &wish) {
            (Mind::Names(names), Wish::Name { name, act }) => {
                let end = Some((now, names.learn(name, *act, &reply)));
                Some(Deed { client: self.place, begun, act: *act, end })
            }
            (Mind::Fleet(fleet), _) => {
                fleet.learn(&reply);
                None
            }
            _ => None,
        };
        let written = match reply {
            Reply::Written(written) => Some((written, key)),
            _ => None,
        };
        Some(Told { wish, deed, written })
    }

    fn think(&mut self, now: Duration) -> Doing {
        let (wish, command) = match &mut self.mind {
            Mind::Names(names) => names.think(now, &mut self.dice),
            Mind::Fleet(fleet) => fleet.think(&mut self.dice),
        };
        let key = RequestId::from_uuid(self.dice.uuid());
        let ask = command.map_or(Ask::Read, |command| ask_for(command, key));
        Doing { wish, ask, key, begun: now }
    }
}

/// Somebody who waits for an operation to begin never gives up.
fn is_of_names(doing: &mut Doing) -> bool {
    matches!(doing.wish, Wish::Name { .. })
}

/// The member stamps the time.
fn ask_for(command: Command, key: RequestId) -> Ask {
    let envelope = Envelope::from_actor(Timestamp(0), Actor::System, command);
    Ask::Write(Box::new(envelope.once(RequestKey { id: key, fingerprint: Digest([0; 32]) })))
}
