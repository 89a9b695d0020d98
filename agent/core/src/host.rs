//! The core of an agent: the desired set, the owners of its VMs, and the hypervisor as far as known.
//!
//! The one look at the hypervisor is a list of all its domains. Domain events only say that a look
//! is due: they may be late, and a list can not be out of order with itself. A list that was begun
//! before a VM's last task ended says nothing about that VM, so an owner never acts on a state that
//! it has changed itself since.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::host::HypervisorHealth;
use novacron_protocol::migration::Verdict;
use novacron_protocol::vm::{
    DesiredSet, DesiredVm, LocalOrder, ObservedVm, StopMode, Target, VmState,
};
use novacron_protocol::wire::agent::Report;
use novacron_protocol::{Digest, Generation, HostId, VmId};

use crate::desired::{Acceptance, Counts, DesiredRefusal, Journal, Persist, has, judge, stands};
use crate::lease::Lease;
use crate::vm::transition::State;
use crate::vm::{Domain, Opening, Outcome, Owner, Task};

mod looks;

use looks::Looks;

/// Something for the shell to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Have this on disk, then call [`Host::handle_persisted`]. One at a time.
    Persist(Persist),
    /// List all domains, then call [`Host::handle_observed`], or [`Host::handle_unobserved`] when
    /// the hypervisor does not answer. One at a time.
    Observe,
    /// Carry `task` out, then call [`Host::handle_task_done`]. One at a time per VM.
    Perform { vm: VmId, task: Task },
    /// Give up the preparation or the departure of `vm` that is in flight, if that is easy; its end is
    /// still told.
    Abandon { vm: VmId },
}

/// All that an agent knows and wants of its host.
#[derive(Debug)]
pub struct Host {
    /// On disk, and acted on.
    desired: Arc<DesiredSet>,
    /// Accepted and not yet on disk.
    incoming: Option<Arc<DesiredSet>>,
    owners: BTreeMap<VmId, Owned>,
    /// On disk: what somebody on this host asked of VMs instead.
    orders: BTreeMap<VmId, LocalOrder>,
    /// What is to be journalled next, and what is being journalled.
    unwritten: Persist,
    writing: Option<Persist>,
    looks: Looks,
    lease: Lease,
    /// When the next VM may no longer run, unless a lease comes before.
    lease_ends: Option<Duration>,
    /// Until then a member's word is waited for before any VM is touched.
    word_due: Option<Duration>,
    health: HypervisorHealth,
    version: u64,
}

#[derive(Debug)]
struct Owned {
    owner: Owner,
    /// The look that was the newest when a task of this VM last began or ended.
    touched: u64,
    /// When it became known that the VM, which was here already, needs a lease.
    guarded_since: Option<Duration>,
}

/// Why an order on the host is not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OrderRefusal {
    #[error("this host has no such VM")]
    Unknown,
    #[error("the VM is being deleted")]
    Leaving,
}

/// How often the hypervisor is looked at while a guest is powering off: there a lost event would
/// make a user wait.
const LOOK_INTERVAL_STOPPING: Duration = Duration::from_secs(1);
/// How long a host that starts waits for a member to say what is still its own. A member on the other
/// side of the world needs a second; a host without a network starts its VMs after this.
const WORD_PATIENCE: Duration = Duration::from_secs(5);

impl Host {
    /// A host that knows what its journal holds and has not looked at its hypervisor yet.
    pub fn new(now: Duration, journal: Journal) -> Self {
        let mut host = Self {
            desired: Arc::default(),
            incoming: None,
            owners: BTreeMap::new(),
            orders: journal.orders,
            unwritten: Persist::default(),
            writing: None,
            looks: Looks::new(now),
            lease: Lease::new(now),
            lease_ends: None,
            word_due: None,
            health: HypervisorHealth::Ready,
            version: 0,
        };
        host.adopt(Arc::new(journal.desired), &journal.counts, &journal.verdicts);
        host
    }

    /// A leader answered the heartbeat that was sent at `sent`: a lease counts from then.
    pub fn handle_lease(&mut self, now: Duration, sent: Duration) {
        self.lease.handle_granted(sent);
        self.handle_heard(now, sent);
    }

    /// A leader answered the heartbeat that was sent at `sent`, though that gives no lease here.
    pub fn handle_heard(&mut self, now: Duration, sent: Duration) {
        self.lease.handle_heard(sent);
        self.handle_now(now);
        self.review_leases();
    }

    /// Takes no step for a while, unless a member says earlier what this host should have. The journal
    /// of a host that was away may name VMs that run elsewhere by now.
    pub fn await_word(&mut self, now: Duration) {
        if self.generation() > Generation(0) {
            self.word_due = Some(now + WORD_PATIENCE);
        }
    }

    /// The members refuse this host: it was removed, and its VMs are no longer its own. Whatever runs
    /// is left alone, and nothing is started.
    pub fn handle_dismissed(&mut self, now: Duration) {
        self.handle_now(now);
        self.word_due = Some(Duration::MAX);
    }

    /// Takes a desired set from a member. Nothing is done for it before it is journalled.
    pub fn handle_desired(
        &mut self,
        now: Duration,
        set: DesiredSet,
    ) -> Result<Acceptance, DesiredRefusal> {
        self.handle_now(now);
        let held = Arc::clone(self.incoming.as_ref().unwrap_or(&self.desired));
        if judge(&held, &set)? == Acceptance::Unchanged {
            self.word_due = self.word_due.filter(|_| self.incoming.is_some());
            return Ok(Acceptance::Unchanged);
        }
        // What is on disk is out of date: it is not acted on any more where nothing was begun.
        self.word_due = self.word_due.map(|_| Duration::MAX);
        let set = Arc::new(set);
        let owners = &self.owners;
        let is_new = |vm: &&DesiredVm| !has(&held, vm.id) && !owners.contains_key(&vm.id);
        for vm in set.vms.iter().filter(is_new) {
            // A VM that this host has no counts for is started here for the first time, or its
            // counts were lost: in both cases nothing is owed.
            self.unwritten.counts.entry(vm.id).or_insert_with(|| Counts::settled(vm));
        }
        self.unwritten.desired = Some(Arc::clone(&set));
        self.incoming = Some(set);
        Ok(Acceptance::Accepted)
    }

    /// Somebody on this host wants `vm` to run or to be stopped. That holds until the control plane says
    /// something new of the VM, which first hears of it.
    pub fn handle_order(
        &mut self,
        now: Duration,
        vm: VmId,
        target: Target,
        stop_mode: StopMode,
    ) -> Result<(), OrderRefusal> {
        self.handle_now(now);
        let owned = self.owners.get_mut(&vm).ok_or(OrderRefusal::Unknown)?;
        let desired = owned.owner.desired();
        if desired.target == Target::Absent {
            return Err(OrderRefusal::Leaving);
        }
        let order = LocalOrder { target, stop_mode, revision: desired.revision };
        owned.owner.handle_ordered();
        self.unwritten.orders.insert(vm, order);
        Ok(())
    }

    /// The last [`Action::Persist`] is on disk.
    pub fn handle_persisted(&mut self, now: Duration) {
        self.handle_now(now);
        let Some(written) = self.writing.take() else { return };
        let has_orders = !written.orders.is_empty();
        self.orders.extend(written.orders);
        if has_orders && written.desired.is_none() {
            self.adopt(Arc::clone(&self.desired), &BTreeMap::new(), &BTreeMap::new());
        }
        if let Some(desired) = written.desired {
            if self.incoming.as_ref().is_some_and(|set| set.generation == desired.generation) {
                self.incoming = None;
                self.word_due = None;
            }
            self.adopt(desired, &written.counts, &BTreeMap::new());
        }
        for (vm, counts) in written.counts {
            if let Some(owned) = self.owners.get_mut(&vm) {
                owned.owner.handle_counted(counts);
            }
        }
        for (vm, verdict) in written.verdicts {
            if let Some(owned) = self.owners.get_mut(&vm) {
                owned.owner.handle_verdict(verdict);
            }
        }
        self.changed();
    }

    /// Answers [`Action::Observe`]: all domains of the hypervisor, also those that are not ours.
    pub fn handle_observed(&mut self, now: Duration, domains: &[Domain]) {
        self.handle_now(now);
        self.looks.handle_success();
        self.health = HypervisorHealth::Ready;
        let mut seen: Vec<&Domain> = domains.iter().collect();
        seen.sort_unstable_by_key(|domain| domain.id);
        let look = self.looks.newest();
        for (id, owned) in self.owners.iter_mut().filter(|(_, owned)| owned.touched < look) {
            let domain = seen.binary_search_by_key(id, |domain| domain.id).ok().map(|at| seen[at]);
            owned.owner.handle_look(domain);
            owned.owner.handle_seen(now, domain.map(|domain| domain.state));
        }
        self.changed();
    }

    /// Answers [`Action::Observe`]: the hypervisor does not answer.
    pub fn handle_unobserved(&mut self, now: Duration) {
        self.handle_hypervisor_lost(now);
        self.looks.handle_failure();
    }

    /// The hypervisor went away. VMs are taken to run on; nothing is done until it was looked at.
    pub fn handle_hypervisor_lost(&mut self, now: Duration) {
        self.handle_now(now);
        self.health = HypervisorHealth::Unreachable;
        for owned in self.owners.values_mut() {
            owned.owner.handle_unreachable();
            owned.touched = self.looks.newest();
        }
        self.looks.want();
        self.changed();
    }

    /// Something happened to a domain.
    pub fn handle_domain_event(&mut self, now: Duration, vm: VmId) {
        self.handle_now(now);
        if self.owners.contains_key(&vm) {
            self.looks.want();
        }
    }

    /// Whether it can be compared now what the domain of `vm` is defined from: not while anything is done to it. Then
    /// call [`Host::handle_compared`].
    pub fn begin_comparison(&mut self, vm: VmId) -> bool {
        self.owners.get_mut(&vm).is_some_and(|owned| owned.owner.begin_comparison())
    }

    /// These parts of the domain of `vm` are not as they were when it was last defined for this agent.
    pub fn handle_compared(&mut self, now: Duration, vm: VmId, changes: &[String]) {
        self.handle_now(now);
        let Some(owned) = self.owners.get_mut(&vm) else { return };
        if owned.owner.handle_compared(changes) {
            self.changed();
        }
    }

    /// Answers [`Action::Perform`].
    pub fn handle_task_done(&mut self, now: Duration, vm: VmId, outcome: Outcome) {
        self.handle_now(now);
        let Some(owned) = self.owners.get_mut(&vm) else { return };
        let unreachable = outcome == Outcome::Unreachable;
        owned.owner.handle_outcome(now, outcome);
        owned.touched = self.looks.newest();
        if owned.owner.is_gone() {
            self.owners.remove(&vm);
        }
        if unreachable {
            self.handle_hypervisor_lost(now);
        }
        self.changed();
    }

    /// The agent of the host `from` wants to send a VM. What it is told is never taken back by
    /// this host alone.
    pub fn handle_arrive(
        &mut self,
        now: Duration,
        vm: VmId,
        from: HostId,
        attempt: u32,
    ) -> Opening {
        self.handle_now(now);
        let Some(owned) = self.owners.get_mut(&vm) else { return Opening::Unexpected };
        owned.owner.handle_arrive(from, attempt)
    }

    /// The host `from` has given a VM away. Says whether this host takes it.
    pub fn handle_taken(&mut self, now: Duration, vm: VmId, from: HostId, attempt: u32) -> bool {
        self.handle_now(now);
        let Some(owned) = self.owners.get_mut(&vm) else { return false };
        owned.touched = self.looks.newest();
        let taken = owned.owner.handle_taken(from, attempt);
        self.changed();
        taken
    }

    /// Something tells that the images can be fetched again: a member got connected.
    pub fn handle_member_connected(&mut self, now: Duration) {
        self.handle_now(now);
        for owned in self.owners.values_mut() {
            owned.owner.handle_supply();
        }
        self.changed();
    }

    pub fn handle_timeout(&mut self, now: Duration) {
        self.handle_now(now);
        let mut due = false;
        for (vm, owned) in &mut self.owners {
            if owned.owner.poll_timeout().is_some_and(|at| at <= now) {
                owned.owner.handle_timeout(now);
                if let Some(target) = owned.owner.poll_order(now) {
                    let DesiredVm { stop_mode, revision, .. } = **owned.owner.desired();
                    self.unwritten.orders.insert(*vm, LocalOrder { target, stop_mode, revision });
                }
                due = true;
            }
        }
        if due {
            self.changed();
        }
    }

    /// The next thing to do; call it again until there is none.
    pub fn poll_action(&mut self) -> Option<Action> {
        for (vm, owned) in &mut self.owners {
            if let Some(counts) = owned.owner.poll_count() {
                self.unwritten.counts.insert(*vm, counts);
            }
            if let Some(verdict) = owned.owner.poll_verdict() {
                self.unwritten.verdicts.insert(*vm, verdict);
            }
        }
        if self.writing.is_none() && !self.unwritten.is_empty() {
            let change = std::mem::take(&mut self.unwritten);
            self.writing = Some(change.clone());
            return Some(Action::Persist(change));
        }
        if self.health == HypervisorHealth::Ready {
            if let Some(action) = self.poll_owners() {
                return Some(action);
            }
            if self.owners.values().any(|owned| owned.owner.wants_look()) {
                self.looks.want();
            }
        }
        self.looks.poll().then_some(Action::Observe)
    }

    pub fn poll_timeout(&self) -> Option<Duration> {
        let owners = self.owners.values().filter_map(|owned| owned.owner.poll_timeout()).min();
        let look = self.looks.poll_timeout();
        let word = self.word_due.filter(|due| *due < Duration::MAX);
        [owners, look, self.lease_ends, word].into_iter().flatten().min()
    }

    /// All VMs of the desired set, or `None` as long as the hypervisor was never looked at: then
    /// nothing that could be said is known.
    pub fn report(&self) -> Option<Report> {
        let vms = self.owners.values().map(|owned| owned.owner.observed());
        let orders = self.orders.iter().map(|(vm, order)| (*vm, *order));
        self.looks.has_succeeded().then(|| Report {
            generation: self.desired.generation,
            vms: vms.collect(),
            orders: orders.collect(),
        })
    }

    /// The desired set with what each of its VMs does. `None` while that is not certain: before the
    /// hypervisor was looked at, and while another set is on its way to the disk.
    pub fn held(&self) -> Option<(&DesiredSet, Vec<VmState>)> {
        if !self.looks.has_succeeded() || self.incoming.is_some() {
            return None;
        }
        let state = |vm: &DesiredVm| {
            self.owners.get(&vm.id).map_or(VmState::Absent, |owned| owned.owner.shown())
        };
        Some((&self.desired, self.desired.vms.iter().map(state).collect()))
    }

    /// Grows whenever [`Self::report`] may have changed.
    pub fn report_version(&self) -> u64 {
        self.version
    }

    /// The generation that is on disk and acted on.
    pub fn generation(&self) -> Generation {
        self.desired.generation
    }

    pub fn hypervisor(&self) -> HypervisorHealth {
        self.health
    }

    /// What is on disk, and acted on.
    pub fn desired(&self) -> &DesiredSet {
        &self.desired
    }

    /// Every VM of the desired set with where it is.
    pub fn vms(&self) -> impl Iterator<Item = (&DesiredVm, State)> {
        self.owners.values().map(|owned| (&**owned.owner.desired(), owned.owner.state()))
    }

    /// A VM of the desired set with where it is.
    pub fn vm(&self, vm: VmId) -> Option<(&Arc<DesiredVm>, State)> {
        self.owners.get(&vm).map(|owned| (owned.owner.desired(), owned.owner.state()))
    }

    /// VMs that run, as far as known: while the hypervisor is away, those that ran before.
    pub fn running(&self) -> usize {
        let runs = |owned: &&Owned| owned.owner.shown() == VmState::Running;
        self.owners.values().filter(runs).count()
    }

    /// Whether a VM of the desired set is known to be where it should be.
    pub fn is_settled(&self, vm: VmId) -> bool {
        self.owners.get(&vm).is_some_and(|owned| owned.owner.is_settled())
    }

    pub fn owns(&self, vm: VmId) -> bool {
        self.owners.contains_key(&vm)
    }

    /// VMs that may run only while the host holds a lease, with when that became known of those that
    /// ran without one before.
    pub fn guarded(&self) -> impl Iterator<Item = (&DesiredVm, Option<Duration>)> {
        let all = self.owners.values();
        all.map(|owned| (&**owned.owner.desired(), owned.guarded_since))
            .filter(|(vm, _)| needs_lease(&self.desired, vm))
    }

    /// What somebody on this host asked of `vm`, if that still counts.
    pub fn order(&self, vm: VmId) -> Option<LocalOrder> {
        self.orders.get(&vm).copied()
    }

    /// Every VM as it is reported, with its name.
    pub fn observed(&self) -> impl Iterator<Item = (&DesiredVm, ObservedVm)> {
        let all = self.owners.values();
        all.map(|owned| (&**owned.owner.desired(), owned.owner.observed()))
    }

    /// Digests of all files that a VM of this or the coming desired set needs.
    pub fn files_in_use(&self) -> Vec<Digest> {
        let owned = self.owners.values().map(|owned| &**owned.owner.desired());
        let incoming = self.incoming.iter().flat_map(|set| &set.vms);
        let mut digests: Vec<Digest> = owned
            .chain(incoming)
            .filter(|vm| vm.target != Target::Absent)
            .flat_map(|vm| [Some(&vm.boot), vm.iso.as_ref()].into_iter().flatten())
            .flat_map(|boot| boot.files.iter().map(|file| file.digest))
            .collect();
        digests.sort_unstable();
        digests.dedup();
        digests
    }

    /// Acts on a set that is on disk.
    fn adopt(
        &mut self,
        desired: Arc<DesiredSet>,
        counts: &BTreeMap<VmId, Counts>,
        verdicts: &BTreeMap<VmId, Verdict>,
    ) {
        for (id, owned) in &mut self.owners {
            if !has(&desired, *id) {
                owned.owner.handle_left();
            }
        }
        self.orders.retain(|vm, order| stands(&desired, *vm, order));
        for vm in &desired.vms {
            let counts = counts.get(&vm.id).copied().unwrap_or_else(|| Counts::settled(vm));
            let verdict = verdicts.get(&vm.id).cloned();
            let mut vm = vm.clone();
            if let Some(order) = self.orders.get(&vm.id) {
                (vm.target, vm.stop_mode) = (order.target, order.stop_mode);
            }
            let vm = Arc::new(vm);
            match self.owners.get_mut(&vm.id) {
                Some(owned) => {
                    let needed = needs_lease(&self.desired, owned.owner.desired());
                    if needs_lease(&desired, &vm) && !needed {
                        owned.guarded_since = Some(self.looks.now());
                    }
                    owned.owner.handle_desired(vm);
                }
                None => {
                    let touched = self.looks.newest();
                    let owner = Owner::new(vm, counts, verdict);
                    let owned = Owned { touched, guarded_since: None, owner };
                    self.owners.insert(owned.owner.desired().id, owned);
                }
            }
        }
        self.owners.retain(|_, owned| !owned.owner.is_gone());
        self.desired = desired;
        self.review_leases();
        self.changed();
    }

    fn handle_now(&mut self, now: Duration) {
        self.looks.handle_now(now);
        self.word_due = self.word_due.filter(|due| *due > self.looks.now());
        if self.lease_ends.is_some_and(|end| end <= self.looks.now()) {
            self.review_leases();
        }
    }

    /// Tells each VM whether it may run now, and finds when that changes next.
    fn review_leases(&mut self) {
        let now = self.looks.now();
        self.lease_ends = None;
        for owned in self.owners.values_mut() {
            let spec = &owned.owner.desired().spec;
            let end = self.lease.end_of(spec, owned.guarded_since);
            let end = end.filter(|_| !self.desired.disarmed);
            let over = end.filter(|(at, _)| *at <= now);
            if over.is_none()
                && let Some((at, _)) = end
            {
                self.lease_ends = Some(self.lease_ends.map_or(at, |next| next.min(at)));
            }
            if owned.owner.handle_hold(over.map(|(_, mode)| mode)) {
                self.version += 1;
            }
        }
    }

    fn poll_owners(&mut self) -> Option<Action> {
        for (vm, owned) in &mut self.owners {
            if owned.owner.poll_abandon() {
                return Some(Action::Abandon { vm: *vm });
            }
            // What must stop stops whatever the members say.
            if self.word_due.is_some() && !owned.owner.is_held() {
                continue;
            }
            if let Some(task) = owned.owner.poll_task() {
                owned.touched = self.looks.newest();
                self.version += 1;
                return Some(Action::Perform { vm: *vm, task });
            }
        }
        if self.is_stopping() {
            self.looks.want_within(LOOK_INTERVAL_STOPPING);
        }
        None
    }

    fn is_stopping(&self) -> bool {
        self.owners.values().any(|owned| owned.owner.state() == State::Stopping)
    }

    fn changed(&mut self) {
        self.version += 1;
    }
}

fn needs_lease(set: &DesiredSet, vm: &DesiredVm) -> bool {
    vm.spec.needs_lease() && !set.disarmed
}

#[cfg(test)]
mod tests;
