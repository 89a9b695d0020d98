//! Leases as the leader gives them: no entry of the log, an answer to a heartbeat.
//!
//! A lease counts from the moment at which the agent sent its heartbeat, so whoever heard that knows
//! when it is over, whatever became of the answer ([`novacron_protocol::lease`]). Three rules make
//! that hold across leaders, moves and reboots:
//!
//! - A heartbeat is answered only once a majority has confirmed, *after it came in*, that this
//!   member leads. Whoever leads next was therefore elected later than every heartbeat that was
//!   ever answered, and waits one whole lease from then.
//! - A host whose VMs are being moved away gets no lease until the log has decided, and from then on
//!   only with a desired set that no longer names them.
//! - The answer goes back on the session that brought the heartbeat, or nowhere. Another session may be of
//!   another boot, whose clock would make a longer lease of it.

use std::collections::BTreeMap;

use novacron_protocol::host::Connectivity;
#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::wire::agent::Heartbeat;
use novacron_protocol::{Generation, HostId, Millis};

use crate::host::Host;
use crate::state::State;

/// Heartbeats on their way to an answer. Its user asks for one confirmation of the lead after the
/// other, for as long as [`Leases::poll_confirmation`] wants one.
#[derive(Debug, Default)]
pub struct Leases {
    /// The newest heartbeat of each host that no confirmation covers yet.
    waiting: BTreeMap<HostId, Beat>,
    /// Those that the confirmation under way will cover.
    confirming: Option<BTreeMap<HostId, Beat>>,
    /// Hosts whose VMs are being moved away, with the generation that this was decided on.
    given_up: BTreeMap<HostId, Generation>,
}

#[derive(Debug, Clone, Copy)]
struct Beat {
    session: u64,
    sent: Millis,
    generation: Generation,
}

/// A lease to be sent to `host`, in answer to the heartbeat that it sent at `sent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    pub host: HostId,
    /// The only one that may carry it.
    pub session: u64,
    pub sent: Millis,
}

impl Leases {
    /// `session` tells the sessions of `host` apart.
    pub fn handle_heartbeat(&mut self, host: HostId, session: u64, heartbeat: &Heartbeat) {
        let beat = Beat { session, sent: heartbeat.sent, generation: heartbeat.generation };
        self.waiting.insert(host, beat);
    }

    /// Whether the lead is to be confirmed anew; counts it as begun. Answer with
    /// [`Self::handle_confirmed`] or [`Self::handle_unconfirmed`].
    pub fn poll_confirmation(&mut self) -> bool {
        let wanted = self.confirming.is_none() && !self.waiting.is_empty();
        if wanted {
            self.confirming = Some(std::mem::take(&mut self.waiting));
        }
        wanted
    }

    /// A majority follows this member still. `state` has everything that was committed when the
    /// confirmation began.
    pub fn handle_confirmed(&mut self, state: &State) -> Vec<Grant> {
        self.settle(state);
        let beats = self.confirming.take().unwrap_or_default();
        let may = |(id, beat): &(HostId, Beat)| {
            // One that was silent is first on record as heard: until then its VMs may be given to others.
            let is_known = |host: &Host| {
                beat.generation >= host.fence && host.connectivity == Connectivity::Connected
            };
            let known = state.host(*id).is_some_and(is_known);
            known && !self.given_up.contains_key(id)
        };
        #[cfg(feature = "planted")]
        let may = |beat: &(HostId, Beat)| may(beat) || planted::is(planted::Bug::GrantLeaseTwice);
        let grant = |(host, Beat { session, sent, .. })| Grant { host, session, sent };
        beats.into_iter().filter(may).map(grant).collect()
    }

    /// Nobody confirmed the lead: those who wait will beat again.
    pub fn handle_unconfirmed(&mut self) {
        self.confirming = None;
    }

    /// From now on `host` gets no lease, until its set has grown beyond `generation`.
    pub(crate) fn give_up(&mut self, host: HostId, generation: Generation) {
        self.given_up.insert(host, generation);
    }

    /// Whether it is not decided yet what becomes of the host's VMs.
    pub(crate) fn is_undecided(&self, host: HostId) -> bool {
        self.given_up.contains_key(&host)
    }

    /// Forgets what the log has decided.
    pub(crate) fn settle(&mut self, state: &State) {
        self.given_up.retain(|id, generation| {
            state.host(*id).is_some_and(|host| host.generation <= *generation)
        });
    }
}
