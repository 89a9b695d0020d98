//! A rebuild ends without the control plane, wherever the agent crashes.

use novacron_protocol::OperationId;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::HealthCheck;
use novacron_protocol::vm::rebuild::{DesiredRebuild, RebuildPhase};

use super::*;

const OLD: &str = "old";
const NEW: &str = "new";

/// The VM's domain, and the command lines that stand for its root disks.
struct Guest {
    state: DomainState,
    root: String,
    booted: String,
    is_committed: bool,
}

fn ordered(is_cancelled: bool) -> JournalState {
    let mut vm = desired_vm(1);
    let boot =
        |cmdline: &str| ImageBoot { cmdline: cmdline.to_owned(), ..desired_vm(1).boot.unwrap() };
    let (id, phase) = (OperationId::from_uuid(vm.id.as_uuid()), RebuildPhase::Pending);
    vm.spec.health =
        Some(Box::new(HealthCheck { startup_timeout_s: 20, ..HealthCheck::default() }));
    (vm.boot, vm.next_image) = (Some(boot(OLD)), Some(Box::new(boot(NEW))));
    vm.rebuild = Some(Box::new(DesiredRebuild {
        id,
        previous: boot(OLD),
        rollbacks: 1,
        is_cancelled,
        needs_check: true,
        phase,
    }));
    JournalState { desired: set(1, vec![vm]), ..JournalState::default() }
}

/// Runs the host for three minutes. The agent crashes once, just after the action number `crash_at`
/// has taken effect. Returns the reported phase, and the number of actions.
fn run(
    mut disk: JournalState,
    guest: &mut Guest,
    is_new_healthy: bool,
    crash_at: usize,
) -> (RebuildPhase, usize) {
    let (mut host, mut count) = (reconciler(Duration::ZERO, disk.clone()), 0);
    for now in (1..180).map(Duration::from_secs) {
        host.handle_timeout(now);
        for probe in host.poll_probes(now) {
            let passes = guest.booted == OLD || is_new_healthy;
            host.handle_probe(now, &probe, passes.then_some(()).ok_or_else(|| "no".to_owned()));
        }
        while let Some(action) = host.poll_action() {
            match &action {
                HostAction::WriteJournal(change) => disk.apply(change),
                HostAction::Perform { task, .. } => perform(guest, task),
                HostAction::Observe => {
                    host.handle_observed(now, &[DomainInfo::new(vm_id(1), guest.state)]);
                    continue;
                }
                HostAction::Abandon { .. } => continue,
            }
            count += 1;
            match action {
                _ if count == crash_at => host = reconciler(now, disk.clone()),
                HostAction::Perform { vm, .. } => host.handle_task_done(now, vm, TaskOutcome::Done),
                _ => host.handle_persisted(now),
            }
        }
    }
    (host.report().unwrap().vms.remove(0).rebuild.unwrap().phase, count)
}

fn perform(guest: &mut Guest, task: &VmTask) {
    match task {
        VmTask::Prepare(vm) if vm.is_rebuilding() => {
            assert!(
                guest.state == DomainState::Off,
                "the root disk of a running guest was exchanged"
            );
            guest.root.clone_from(&vm.boot.as_ref().unwrap().cmdline);
            assert!(guest.root == NEW || !guest.is_committed, "the previous root disk is gone");
        }
        VmTask::Start => (guest.state, guest.booted) = (DomainState::On, guest.root.clone()),
        VmTask::Shutdown | VmTask::Destroy => guest.state = DomainState::Off,
        VmTask::CommitRebuild(_) => guest.is_committed = true,
        _ => {}
    }
}

fn running_guest() -> Guest {
    Guest {
        state: DomainState::On,
        root: OLD.to_owned(),
        booted: OLD.to_owned(),
        is_committed: false,
    }
}

#[test]
fn new_root_disk_stays_only_if_its_guest_is_healthy() {
    for is_healthy in [true, false] {
        let (_, actions) = run(ordered(false), &mut running_guest(), is_healthy, 0);
        for crash_at in 0..=actions {
            let mut guest = running_guest();
            let (phase, _) = run(ordered(false), &mut guest, is_healthy, crash_at);
            let failed =
                RebuildPhase::RolledBack("the guest was not healthy within 30 s: no".to_owned());
            let expected = if is_healthy { (RebuildPhase::Done, NEW) } else { (failed, OLD) };
            assert_eq!((phase, guest.booted.as_str()), expected, "crash at {crash_at}");
            assert_eq!(
                (guest.state, guest.is_committed),
                (DomainState::On, is_healthy),
                "crash at {crash_at}"
            );
        }
    }
}

#[test]
fn guest_that_is_stopped_on_site_does_not_keep_an_unchecked_root_disk() {
    let (mut state, mut guest) = (ordered(false), running_guest());
    state.desired.vms[0].target = TargetState::Stopped;
    let (phase, _) = run(state, &mut guest, true, 0);
    assert!(matches!(phase, RebuildPhase::RolledBack(_)), "{phase:?}");
    assert_eq!((guest.root.as_str(), guest.is_committed), (OLD, false));
}

#[test]
fn order_that_arrives_cancelled_leaves_the_guest_alone() {
    let withdrawn = RebuildPhase::Withdrawn("it was cancelled".to_owned());
    assert_eq!(run(ordered(true), &mut running_guest(), true, 0), (withdrawn, 1));
}
