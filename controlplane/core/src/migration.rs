//! A VM's way to another host, as the replicated state knows it.
//!
//! A VM on its way is on two hosts: its own, which runs it, and one other. What the desired sets of
//! both say follows from the phase alone:
//!
//! | phase | its host | the other host |
//! |---|---|---|
//! | `Moving` | `Leaving` | `Arriving` |
//! | `Recalled` | `Recalled` | `Arriving` |
//! | `Landing` | `Landed` | `Given`: it keeps its old copy until the VM was seen here |
//! | `Clearing` | `Here` | to be absent |
//!
//! The VM's host changes in one place only, between `Moving` or `Recalled` and `Landing`, and only by
//! the word of the host that had the VM, or because the other one runs it, which it does on that
//! word alone. Both hosts count the VM until the end. It changes back only when somebody removes the
//! new host as lost during `Landing`.
//!
//! Leases belong to hosts, so the one that a VM needs changes with its host: the old host ends what it
//! has before it gives the VM away, and the new one lets it go on under its own lease or not at all. A
//! host without a lease neither sends nor takes such a VM, and nobody else starts one that is between two
//! hosts.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::migration::{Departure, Motion, Verdict};
use novacron_protocol::vm::{DesiredVm, Keeps, ObservedVm, StopMode, Target, VmState};
use novacron_protocol::{Generation, HostId};

use crate::vm::{Observed, Vm};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Migration {
    /// Counts the migrations of the VM.
    pub attempt: u32,
    /// The host beside the VM's own that has something of it.
    pub other: HostId,
    /// Generation of that host's set at which the VM's entry there last changed.
    pub revision: Generation,
    /// Of the host that it goes to.
    pub address: SocketAddr,
    pub phase: Phase,
}

/// How far a migration is, in order; a VM that stays goes from `Moving` or `Recalled` to `Clearing`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Phase {
    /// It is being sent.
    Moving,
    /// It is to stay, if it has not left yet.
    Recalled,
    /// It has left, and was not seen on its new host yet.
    Landing,
    /// What the other host has of it is being removed.
    Clearing,
}

/// Whether a VM can be sent to another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// Its guest runs, and runs on meanwhile.
    Running,
    /// It is off; its disks are sent.
    Off,
    /// Not yet, for this reason.
    Soon(String),
    /// Not before somebody does something about it.
    Never(String),
}

/// What a report means for a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum News {
    Left,
    Stayed {
        reason: String,
    },
    /// The other host has nothing of the VM any more.
    Cleared,
}

impl Readiness {
    /// That of a VM that should be `target` and is seen in `status`, for this reason if it has failed.
    pub(crate) fn of(target: Target, status: VmStatus, reason: &str) -> Self {
        let soon = |reason: &str| Self::Soon(reason.to_owned());
        match (target, status) {
            (_, VmStatus::Unknown) => soon("nobody knows what it does now"),
            (Target::Absent, _) | (_, VmStatus::Deleting) => soon("it is being deleted"),
            (_, VmStatus::Pending) => soon("it has no host yet"),
            (_, VmStatus::Placed) => soon("its host has not begun to make it"),
            (Target::Running, VmStatus::Running) => Self::Running,
            (Target::Stopped, VmStatus::Stopped) => Self::Off,
            (_, VmStatus::Failed) => Self::Never(format!("it has failed: {reason}")),
            (Target::Paused, _) | (_, VmStatus::Paused) => {
                Self::Never("it is paused; resume it or stop it first".to_owned())
            }
            (Target::Running, _) => Self::Soon(format!("it is {status} and should run")),
            (Target::Stopped, _) => Self::Soon(format!("it is {status} and should be off")),
        }
    }
}

impl Vm {
    /// Its entry in the desired set of `host`, which is its own or that of its migration.
    pub fn desired_on(&self, host: HostId) -> DesiredVm {
        let (own, desired) = (self.host, self.desired());
        let Some(migration) = &self.migration else { return desired };
        let (attempt, address) = (migration.attempt, migration.address);
        let departure = |to| Departure { attempt, to, address };
        if own == Some(host) {
            let motion = match migration.phase {
                Phase::Moving => Motion::Leaving(departure(migration.other)),
                Phase::Recalled => Motion::Recalled(departure(migration.other)),
                Phase::Landing => Motion::Landed,
                Phase::Clearing => Motion::Here,
            };
            return DesiredVm { motion, ..desired };
        }
        // The disks that its spec names are on its own host.
        let (revision, keeps) = (migration.revision, Keeps::Nothing);
        let other = DesiredVm { revision, keeps, ..desired };
        let own = own.unwrap_or(host);
        match migration.phase {
            Phase::Moving | Phase::Recalled => {
                DesiredVm { motion: Motion::Arriving { attempt, from: own }, ..other }
            }
            Phase::Landing => DesiredVm { motion: Motion::Given(departure(own)), ..other },
            Phase::Clearing => {
                DesiredVm { target: Target::Absent, stop_mode: StopMode::Force, ..other }
            }
        }
    }

    /// Whether it could be sent elsewhere, by what it is and should be.
    pub fn readiness(&self, observed: &Observed) -> Readiness {
        let reason = match observed {
            Observed::Known { reason, .. } => reason,
            Observed::Absent | Observed::Unknown { .. } => "",
        };
        let has_snapshots = self.seen.as_ref().is_some_and(|seen| seen.has_snapshots);
        match Readiness::of(self.target, self.status(observed), reason) {
            Readiness::Running | Readiness::Off if has_snapshots => Readiness::Never(
                "it has snapshots, which cannot go along; delete them first".to_owned(),
            ),
            readiness => readiness,
        }
    }

    /// What a report of `host` says about the VM's migration.
    pub(crate) fn news_of_migration(&self, host: HostId, report: &ObservedVm) -> Option<News> {
        let migration = self.migration.as_ref()?;
        let attempt = migration.attempt;
        let is_newest = report.revision == migration.revision;
        match migration.phase {
            Phase::Moving | Phase::Recalled if self.host == Some(host) => match &report.verdict {
                Some(Verdict::Left { attempt: of }) if *of == attempt => Some(News::Left),
                Some(Verdict::Stayed { attempt: of, reason }) if *of == attempt => {
                    Some(News::Stayed { reason: reason.clone() })
                }
                _ => None,
            },
            Phase::Moving | Phase::Recalled if migration.other == host => {
                (is_newest && report.state == VmState::Running).then_some(News::Left)
            }
            Phase::Clearing if migration.other == host => {
                (is_newest && report.state == VmState::Absent).then_some(News::Cleared)
            }
            _ => None,
        }
    }

    /// The host that it will be on if all goes well.
    pub(crate) fn destination(&self) -> Option<HostId> {
        let moving = self.migration.as_ref().filter(|_| self.is_moving());
        moving.map(|migration| migration.other).or(self.host)
    }

    /// The host that it is being sent to, which may have all of it.
    pub(crate) fn receiver(&self) -> Option<HostId> {
        let is_sent = |it: &&Migration| matches!(it.phase, Phase::Moving | Phase::Recalled);
        self.migration.as_ref().filter(is_sent).map(|migration| migration.other)
    }

    /// Whether `report` is of the moment between a guest's arrival and its going on there: nobody has
    /// paused it.
    pub(crate) fn is_about_to_run_on(&self, report: &ObservedVm) -> bool {
        let lands = self.migration.as_ref().is_some_and(|it| it.phase == Phase::Landing);
        lands
            && self.target == Target::Running
            && matches!(report.state, VmState::Preparing | VmState::Paused)
            && report.reason.is_empty()
    }

    /// Whether an open migration has not come to its end yet. As long as it lasts, that the VM runs
    /// is no sign of success.
    pub(crate) fn is_moving(&self) -> bool {
        self.migration.as_ref().is_some_and(|migration| migration.phase == Phase::Moving)
    }
}
