//! What an owner keeps of its VM's way between hosts.
//!
//! | the set says | this host | whose copy may run |
//! |---|---|---|
//! | `Leaving` | runs the VM and sends it | this host's, until its journal has [`Verdict::Left`] |
//! | `Recalled` | finds out whether it still has it | the same |
//! | `Arriving` | makes room; then something paused is here | the other host's, until [`Reception::Taken`] |
//! | `Landed` | resumes what is paused here | this host's |
//! | `Given` | tells the other host, and keeps its copy as it is | the other host's |
//!
//! A verdict is journalled before anybody is told, neither the control plane nor the other host: it is
//! never taken back, whatever loses its power.

use novacron_protocol::migration::{Motion, Verdict};
use novacron_protocol::vm::StopMode;

use super::transition::{Goal, State};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Passage {
    /// What became of the last migration that began here, as the journal has it.
    verdict: Option<Verdict>,
    journalling: Journalling,
    /// Whether the other host knows that a VM that has left is its own.
    told: bool,
    reception: Reception,
}

/// How far a new verdict is.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
enum Journalling {
    #[default]
    No,
    Wanted(Verdict),
    InFlight,
}

/// How far a VM that comes to this host is.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Reception {
    /// Nothing was sent here since this agent runs.
    #[default]
    Fresh,
    /// Its last host was told that it may send.
    Opened,
    /// What was sent is void and is being removed.
    Renewing,
    /// Its last host has given it away.
    Taken,
}

/// What the agent of a VM's last host is told when it wants to send the VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opening {
    Ready,
    /// Room is being made.
    NotYet,
    /// Room could not be made, for this reason; it is tried again.
    Hindered(String),
    /// The desired set does not say that it comes from there.
    Unexpected,
}

impl Passage {
    /// As the journal has it.
    pub(super) fn new(verdict: Option<Verdict>) -> Self {
        Self { verdict, ..Self::default() }
    }

    /// What a migration makes of `goal`, which is that of a VM that stays where it is.
    pub(super) fn goal(&self, motion: &Motion, goal: Goal) -> Goal {
        let resumed = if goal == Goal::Run { Goal::Resume } else { goal };
        match motion {
            Motion::Here => goal,
            Motion::Leaving(_) | Motion::Recalled(_) => match self.verdict(motion) {
                None if matches!((motion, goal), (Motion::Leaving(_), Goal::Stop(_))) => {
                    Goal::LeaveOff
                }
                None => Goal::Leave,
                Some(Verdict::Stayed { .. }) => goal,
                Some(Verdict::Left { .. }) if self.told => Goal::Rest,
                Some(Verdict::Left { .. }) => Goal::Tell,
            },
            Motion::Landed => resumed,
            Motion::Given(_) if self.told => Goal::Rest,
            Motion::Given(_) => Goal::Tell,
            Motion::Arriving { .. } => match self.reception {
                Reception::Fresh => Goal::Receive,
                // A hypervisor may open the disks at any moment, also when there is no domain now.
                Reception::Opened => Goal::Rest,
                Reception::Renewing => Goal::Remove(StopMode::Force),
                Reception::Taken => resumed,
            },
        }
    }

    /// Whether whatever is here of the VM cannot run yet: its last host was told that it may send it, and has not given
    /// it away.
    pub(super) fn is_awaiting(&self, motion: &Motion) -> bool {
        matches!(motion, Motion::Arriving { .. }) && self.reception == Reception::Opened
    }

    /// Whether the VM has just become this host's: its last host keeps its disks until it was seen here.
    pub(super) fn has_landed(&self, motion: &Motion) -> bool {
        *motion == Motion::Landed || self.reception == Reception::Taken
    }

    /// Whether the journal is to be written before anything else is done.
    pub(super) fn is_waiting(&self) -> bool {
        self.journalling != Journalling::No
    }

    /// What became of the migration that `motion` speaks of, once that is on disk.
    pub(super) fn verdict(&self, motion: &Motion) -> Option<&Verdict> {
        let (Motion::Leaving(to) | Motion::Recalled(to)) = motion else { return None };
        self.verdict.as_ref().filter(|verdict| verdict.attempt() == to.attempt)
    }

    /// The VM has left, or for a reason it stayed.
    pub(super) fn handle_end(&mut self, motion: &Motion, stayed: Option<String>) {
        let (Motion::Leaving(to) | Motion::Recalled(to)) = motion else { return };
        let attempt = to.attempt;
        self.told = false;
        self.journalling = Journalling::Wanted(match stayed {
            Some(reason) => Verdict::Stayed { attempt, reason },
            None => Verdict::Left { attempt },
        });
    }

    /// A verdict for the journal; [`Self::handle_journalled`] answers it.
    pub(super) fn poll_verdict(&mut self) -> Option<Verdict> {
        match std::mem::replace(&mut self.journalling, Journalling::InFlight) {
            Journalling::Wanted(verdict) => Some(verdict),
            other => {
                self.journalling = other;
                None
            }
        }
    }

    pub(super) fn handle_journalled(&mut self, verdict: Verdict) {
        self.verdict = Some(verdict);
        self.journalling = Journalling::No;
    }

    pub(super) fn handle_told(&mut self) {
        self.told = true;
    }

    /// The agent of the VM's last host, where the guest runs, wants to send it. Whatever of it is here
    /// is void. Gives what to say, and whether `state` has to be found out anew.
    pub(super) fn handle_arrive(&mut self, state: State) -> (Opening, Look) {
        let is_unknown = state.is_busy() || state == State::Unseen;
        match (self.reception, state) {
            (Reception::Taken, _) | (_, State::On) => (Opening::Unexpected, Look::No),
            _ if is_unknown => (Opening::NotYet, Look::No),
            (Reception::Fresh | Reception::Renewing, State::Absent | State::Removed) => {
                (Opening::NotYet, Look::No)
            }
            (Reception::Fresh, State::Prepared) => {
                self.reception = Reception::Opened;
                (Opening::Ready, Look::No)
            }
            _ => {
                self.reception = Reception::Renewing;
                (Opening::NotYet, Look::Needed)
            }
        }
    }

    pub(super) fn handle_taken(&mut self) {
        self.reception = Reception::Taken;
    }

    /// Nothing of the VM is left here.
    pub(super) fn handle_removed(&mut self) {
        if self.reception == Reception::Renewing {
            self.reception = Reception::Fresh;
        }
    }

    /// The set says something else about where the VM is.
    pub(super) fn handle_moved(&mut self) {
        self.reception = Reception::Fresh;
    }
}

/// Whether the hypervisor has to be looked at before the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    No,
    Needed,
}
