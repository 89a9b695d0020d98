//! A VM whose policy adopts what people do to it on its host.

use novacron_protocol::vm::OnDrift;

use super::*;
use crate::vm::Ending;

const OFF: (DomainState, Ending) = (DomainState::Off, Ending::ForcedOff);
const ON: (DomainState, Ending) = (DomainState::On, Ending::Unknown);

/// A host with one such VM, and a disk that keeps up.
struct Scene {
    host: Host,
    now: Duration,
    tasks: Vec<&'static str>,
}

fn adopting(revision: u64, target: Target) -> DesiredVm {
    let mut vm = DesiredVm { revision: Generation(revision), target, ..desired_vm(1) };
    vm.spec.on_drift = OnDrift::Adopt;
    vm
}

impl Scene {
    fn new(vm: DesiredVm, seen: (DomainState, Ending)) -> Self {
        let journal = Journal { desired: set(1, vec![vm]), ..Journal::default() };
        let now = Duration::ZERO;
        let mut scene = Self { host: Host::new(now, journal), now, tasks: Vec::new() };
        scene.pass(0).see(seen);
        scene
    }

    fn running() -> Self {
        Self::new(adopting(1, Target::Running), ON)
    }

    fn see(&mut self, (state, ending): (DomainState, Ending)) -> &mut Self {
        self.host.handle_observed(self.now, &[Domain { ending, ..Domain::new(vm_id(1), state) }]);
        self.pass(0)
    }

    fn tell(&mut self, revision: u64, target: Target) -> &mut Self {
        self.host
            .handle_desired(self.now, set(revision, vec![adopting(revision, target)]))
            .unwrap();
        self.pass(0)
    }

    fn pass(&mut self, seconds: u64) -> &mut Self {
        self.now += Duration::from_secs(seconds);
        self.host.handle_timeout(self.now);
        while let Some(action) = self.host.poll_action() {
            match action {
                Action::Persist(_) => self.host.handle_persisted(self.now),
                Action::Perform { task, .. } => self.tasks.push(task.as_str()),
                Action::Observe | Action::Abandon { .. } => {}
            }
        }
        self
    }

    /// What is ordered and what was done, a while later.
    fn outcome(&mut self) -> (Option<Target>, Vec<&'static str>) {
        self.pass(5);
        (self.host.order(vm_id(1)).map(|order| order.target), self.tasks.clone())
    }
}

#[test]
fn what_somebody_did_becomes_an_order_and_nothing_undoes_it() {
    let mut scene = Scene::running();
    for (seen, target) in [
        ((DomainState::Paused, Ending::Unknown), Target::Paused),
        (ON, Target::Running),
        ((DomainState::Off, Ending::PoweredOff), Target::Stopped),
        ((DomainState::Held, Ending::Unknown), Target::Running),
        (OFF, Target::Stopped),
    ] {
        assert_eq!(scene.see(seen).outcome(), (Some(target), vec![]), "{seen:?}");
    }
}

#[test]
fn a_crash_and_a_reboot_of_the_host_are_nobodys_wish() {
    let crashed = (DomainState::Off, Ending::Crashed);
    assert_eq!(Scene::running().see(crashed).outcome(), (None, vec!["prepare"]));
    assert_eq!(Scene::new(adopting(1, Target::Running), OFF).outcome(), (None, vec!["prepare"]));
}

#[test]
fn a_vm_that_is_stopped_and_started_runs_however_late_the_members_hear_of_it() {
    assert_eq!(Scene::running().see(OFF).pass(1).see(ON).outcome(), (None, vec![]));
    let mut scene = Scene::running();
    scene.see(OFF).pass(2).see(ON).tell(2, Target::Stopped);
    assert_eq!(scene.outcome(), (Some(Target::Running), vec![]));
}

#[test]
fn what_is_asked_for_meanwhile_is_newer() {
    let started = (None, vec!["prepare"]);
    assert_eq!(Scene::running().see(OFF).tell(2, Target::Running).outcome(), started);
    let mut scene = Scene::running();
    scene.see(OFF).host.handle_order(MS, vm_id(1), Target::Running, StopMode::Graceful).unwrap();
    assert_eq!(scene.outcome(), (Some(Target::Running), vec!["prepare"]));
}

#[test]
fn nobody_starts_a_vm_whose_host_has_no_lease() {
    let mut vm = adopting(1, Target::Stopped);
    vm.spec.ha = HaPolicy::Restart;
    assert_eq!(Scene::new(vm, OFF).see(ON).outcome(), (None, vec!["destroy"]));
}

#[test]
fn a_start_while_the_stop_is_on_its_way_to_the_disk_is_not_undone() {
    let mut scene = Scene::running();
    scene.see(OFF).now += Duration::from_secs(2);
    scene.host.handle_timeout(scene.now);
    assert_eq!(scene.see(ON).outcome(), (Some(Target::Running), vec![]));
}
