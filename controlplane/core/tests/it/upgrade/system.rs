//! Updates of the hosts' operating systems.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, UpgradeCommand, VmCommand};
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::cluster::upgrade::UpgradeNodeState::{
    Done, Installing, Pending, RolledBack, Skipped, UpToDate,
};
use novacron_protocol::cluster::upgrade::{UpgradeNodeState, UpgradePhase, UpgradeRequest};
use novacron_protocol::host::system::SystemSummary;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::upgrade::UpdatePhase;
use novacron_protocol::{Labels, ObjectId};

use super::{Cluster, node};
use crate::fixture::{host, id, name, new_vm, vm};

/// Host `n` is in the site `sites[n - 1]`. A capital letter gives it a member too.
fn shops(sites: &str) -> Cluster {
    let mut cluster = Cluster::new(sites.len() as u128);
    for (n, site) in (1..).zip(sites.chars()) {
        cluster.lab.label(n, [format!("site={}", site.to_ascii_lowercase()).as_str()]);
        let mut inventory =
            cluster.lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
        inventory.system =
            Some(Box::new(SystemSummary { has_member: site.is_uppercase(), ..Default::default() }));
        cluster.lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
    }
    cluster
}

fn request() -> UpgradeRequest {
    UpgradeRequest { system: true, waves: vec![25, 100], ..UpgradeRequest::default() }
}

impl Cluster {
    /// Runs for one second, in which every drain ends. No VM can leave.
    fn step(&mut self) {
        let draining =
            self.lab.state.hosts().filter(|it| it.status.drain.is_some()).map(|it| it.meta.id);
        for host in Vec::from_iter(draining) {
            self.lab.apply(HostCommand::EndDrain { host }).unwrap();
        }
        self.tick();
    }

    fn step_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        let start = self.lab.now;
        while !is_reached(self) {
            assert!(self.lab.now < start + 2_000, "{:#?}", self.upgrade());
            self.step();
        }
    }

    /// Runs to the end, and returns the names of the hosts that were updating at the same time.
    fn batches(&mut self) -> Vec<String> {
        let mut batches = Vec::new();
        loop {
            self.step_until(|it| {
                it.upgrade().phase.has_ended() || it.upgrade().phase == UpgradePhase::Installing
            });
            if self.upgrade().phase.has_ended() {
                return batches;
            }
            let busy = self.upgrade().nodes.iter().filter(|node| node.state == Installing);
            batches.push(Vec::from_iter(busy.map(|node| node.name.as_str())).join(" "));
            self.step_until(|it| it.upgrade().phase != UpgradePhase::Installing);
        }
    }

    fn states<const N: usize>(&self) -> [UpgradeNodeState; N] {
        std::array::from_fn(|at| self.state_of(node(at as u128 + 1)))
    }

    fn run_till(&mut self, on: u128, selector: &str) {
        let mut new = new_vm(1, "till");
        new.spec.host_labels = Labels::from_pairs([selector]).unwrap();
        self.lab.apply(VmCommand::Create(new)).unwrap();
        self.lab.apply(VmCommand::Place { vm: vm(1), host: host(on) }).unwrap();
        self.lab.report(1, VmState::Running, "").unwrap();
    }

    fn has_cordon(&self) -> bool {
        self.lab.state.hosts().any(|host| host.spec.cordon.is_some())
    }
}

#[test]
fn sites_go_in_waves_with_one_host_each_and_a_member_goes_alone() {
    let mut cluster = shops("aabbbcDd");
    cluster.start(request()).unwrap();
    assert_eq!(cluster.batches(), ["h1", "h2", "h3 h6 h8", "h4", "h5", "h7"]);
    assert_eq!((cluster.upgrade().phase, cluster.has_cordon()), (UpgradePhase::Done, false));
    assert!(cluster.phases.values().all(|phase| *phase == UpdatePhase::Confirmed));
}

#[test]
fn a_site_that_cannot_be_the_canary_gives_its_place_to_one_other() {
    let mut cluster = shops("abcdefg");
    cluster.phases.extend([(node(1), UpdatePhase::UpToDate), (node(2), UpdatePhase::Refused)]);
    cluster.run_till(3, "site=c");
    cluster.start(UpgradeRequest { waves: vec![5, 100], ..request() }).unwrap();
    cluster.step_until(|it| it.upgrade().phase == UpgradePhase::Preparing);
    cluster.silent = Some(node(4));
    let batches = Vec::from_iter(cluster.batches().into_iter().filter(|it| !it.is_empty()));
    assert_eq!(batches, ["h5", "h6 h7"]);
    assert_eq!(cluster.states(), [UpToDate, Skipped, Skipped, Skipped, Done, Done, Done]);
    assert!(!cluster.has_cordon());
}

#[test]
fn a_vm_that_does_not_return_rolls_its_wave_back_and_earlier_waves_stay() {
    let mut cluster = shops("abcc");
    cluster.run_till(2, "site=b");
    cluster.start(UpgradeRequest { stop_vms: true, ..request() }).unwrap();
    cluster.step_until(|it| it.changed.len() == 3);
    cluster.lab.report(1, VmState::Failed, "QEMU crashes").unwrap();
    cluster.batches();
    assert_eq!(cluster.states(), [Done, RolledBack, RolledBack, Pending]);
    assert_eq!((cluster.upgrade().phase, cluster.has_cordon()), (UpgradePhase::Stopped, false));
    assert!(
        cluster.upgrade().failure.as_ref().unwrap().contains("till"),
        "{:?}",
        cluster.upgrade()
    );
}

#[test]
fn a_host_that_returns_to_its_previous_system_counts_as_failed_and_spares_its_site() {
    for (failures_max, last) in [(0, RolledBack), (1, Done)] {
        let mut cluster = shops("abbc");
        cluster.start(UpgradeRequest { failures_max, ..request() }).unwrap();
        cluster.step_until(|it| it.changed.len() == 3);
        cluster.phases.insert(node(2), UpdatePhase::RolledBack);
        cluster.batches();
        let spared = if failures_max == 0 { Pending } else { Skipped };
        assert_eq!(
            (cluster.states(), cluster.has_cordon()),
            ([Done, RolledBack, spared, last], false)
        );
    }
}

#[test]
fn a_drain_that_outlasts_the_window_reboots_nothing_until_the_next() {
    let mut cluster = shops("ab");
    let spec = SiteSpec {
        maintenance_windows: vec!["00:00-01:00".parse().unwrap()],
        ..SiteSpec::default()
    };
    let labels = Labels::from_pairs(["kind=shop"]).unwrap();
    let site = Manifest {
        labels: labels.clone(),
        ..Manifest::new(ObjectId::from_uuid(id(1)), name("a"), spec)
    };
    cluster.lab.apply(Command::create(site)).unwrap();
    cluster.start(UpgradeRequest { selector: labels, ..request() }).unwrap();
    cluster.run_until(UpgradePhase::Draining);
    cluster.lab.now = 12 * 3_600;
    (0..200).for_each(|_| cluster.step());
    assert_eq!((cluster.changed.len(), cluster.has_cordon()), (0, false));
    cluster.lab.now = 24 * 3_600;
    assert_eq!(cluster.batches(), ["h1"]);
}

#[test]
fn an_endless_download_holds_back_only_its_own_host() {
    let mut cluster = shops("ab");
    cluster.phases.insert(node(1), UpdatePhase::Downloading);
    cluster.start(request()).unwrap();
    cluster.step();
    cluster.lab.now += 3 * 3_600;
    assert_eq!(cluster.batches(), ["h2"]);
}

#[test]
fn stopping_during_a_drain_frees_the_hosts_and_updating_nothing_is_a_failure() {
    let mut cluster = shops("aa");
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::Draining);
    assert!(cluster.has_cordon());
    cluster.command(UpgradeCommand::RollBack).unwrap();
    assert_eq!((cluster.upgrade().phase, cluster.has_cordon()), (UpgradePhase::Stopped, false));

    cluster.phases.values_mut().for_each(|phase| *phase = UpdatePhase::Refused);
    cluster.controller = Default::default();
    cluster.start(request()).unwrap();
    cluster.batches();
    assert_eq!(cluster.upgrade().failure.as_deref(), Some("no host could be updated"));
}
