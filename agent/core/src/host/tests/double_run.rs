//! Tests of a host that has a copy of a VM which belongs to another host.

use novacron_protocol::vm::DiskRetention;
use novacron_protocol::wire::site::SiteEventKind;

use super::*;
use crate::site::testing::host as host_id;

/// Completes all journal writes and polls, which find VM 1 in `state`. Returns the tasks that begin.
fn settle(host: &mut HostReconciler, state: DomainState) -> Vec<VmTask> {
    let mut begun = Vec::new();
    for _ in 0..8 {
        let now = host.poller.now() + MS * 10;
        host.handle_timeout(now);
        for action in actions(host) {
            match action {
                HostAction::WriteJournal(_) => host.handle_persisted(now),
                HostAction::Observe => {
                    host.handle_observed(now, &[DomainInfo::new(vm_id(1), state)]);
                }
                HostAction::Perform { task, .. } => begun.push(task),
                HostAction::Abandon { .. } => {}
            }
        }
    }
    begun
}

/// Returns host 1, which has lost its journal.
fn new_host() -> HostReconciler {
    let options = SiteOptions::new(host_id(1), 1, Default::default());
    HostReconciler::new(Duration::ZERO, JournalState::default(), options)
}

fn double_runs(host: &HostReconciler) -> usize {
    host.site_report().events.iter().filter(|it| it.kind == SiteEventKind::RanTwice).count()
}

#[test]
fn takeover_of_a_running_guest_is_reported_if_the_control_plane_tells_of_it() {
    for (epoch, state, events) in
        [(1, DomainState::On, 1), (1, DomainState::Off, 0), (0, DomainState::On, 0)]
    {
        let mut host = new_host();
        host.handle_desired(MS, set(1, vec![desired_vm(1)])).unwrap();
        settle(&mut host, state);
        let (target, retention) = (TargetState::Absent, DiskRetention::All);
        let leftover = DesiredVm { epoch, target, retention, ..desired_vm(1) };
        host.handle_desired(MS, set(2, vec![leftover])).unwrap();
        settle(&mut host, state);
        assert_eq!(double_runs(&host), events, "epoch {epoch}, {state:?}");
    }
}
