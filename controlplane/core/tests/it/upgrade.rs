//! Upgrades with the real controller and scripted nodes, and the cluster version.

mod system;

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, ImageCommand, MemberRelease, NewImage, Redemption, UpgradeCommand,
};
use novacron_controlplane_core::controllers::upgrade::{self, UpgradeController};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::image::ImageSpec;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::cluster::upgrade::{
    Upgrade, UpgradeNodeId, UpgradeNodeState, UpgradePackage, UpgradePhase, UpgradeRequest,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::version::Version;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::wire::upgrade::{NodeAction, NodeReport, UpdatePhase, UpdateStatus};
use novacron_protocol::{Digest, ImageId, Labels, MemberId, ObjectId};

use crate::fixture::{Fixture, addresses, host, id, name, new_image, operation, redemption};

const MEMBER: UpgradeNodeId = UpgradeNodeId::Member(MemberId(1));
const PACKAGE_IMAGE: ImageId = ImageId(Digest([7; 32]));

/// Changes the report of a node that runs the new version. Returning `None` loses the report.
type Defect = fn(UpgradeNodeId, u64, NodeReport) -> Option<NodeReport>;

/// One member and hosts in two sites, all of version 1.0.0.
struct Cluster {
    lab: Fixture,
    controller: UpgradeController,
    phases: BTreeMap<UpgradeNodeId, UpdatePhase>,
    /// The nodes in the order of their installations or reboots.
    changed: Vec<UpgradeNodeId>,
    rolled_back: Vec<UpgradeNodeId>,
    defect: Defect,
    /// A node that receives no request.
    silent: Option<UpgradeNodeId>,
}

fn node(n: u128) -> UpgradeNodeId {
    UpgradeNodeId::Host(host(n))
}

/// A package whose signature is well-formed. Only nodes verify signatures.
fn package(comment: &str) -> UpgradePackage {
    let comment = format!("{comment} version=1.1.0 arch=amd64 upgrades-from=1.0.0");
    let (first, second) = ("A".repeat(96), "A".repeat(86));
    let signature =
        format!("untrusted comment: \nRUQ{first}=\ntrusted comment: {comment}\n{second}==\n");
    UpgradePackage { image: Some(PACKAGE_IMAGE), signature }
}

fn request() -> UpgradeRequest {
    let packages =
        vec![package("package=novacron-agent"), package("package=novacron-controlplane")];
    UpgradeRequest { packages, skip_backup: true, ..UpgradeRequest::default() }
}

impl Cluster {
    fn new(hosts: u128) -> Self {
        let mut lab = Fixture::new();
        for n in 1..=hosts {
            let host = lab.add_host(n, 4, 4);
            let mut inventory = lab.state.host(host).unwrap().status.inventory.clone().unwrap();
            (inventory.agent_version, inventory.cpu.architecture) =
                ("1.0.0".into(), "x86_64".into());
            lab.label(n, [["site=b", "site=a"][n as usize % 2]]);
            lab.apply(HostCommand::SetInventory { host, inventory }).unwrap();
        }
        let mut image =
            NewImage { name: name("upgrade-package-1"), operation: operation(501), ..new_image() };
        image.boot.image = PACKAGE_IMAGE;
        lab.apply(ImageCommand::Import(image)).unwrap();
        Self {
            lab,
            controller: UpgradeController::default(),
            phases: BTreeMap::new(),
            changed: Vec::new(),
            rolled_back: Vec::new(),
            defect: |_, _, report| Some(report),
            silent: None,
        }
    }

    fn start(&mut self, request: UpgradeRequest) -> ApplyResult {
        let (version, architecture) = ("1.0.0".to_owned(), "x86_64".to_owned());
        let members = vec![MemberRelease { id: MemberId(1), version, architecture }];
        self.command(UpgradeCommand::Start { id: ObjectId::from_uuid(id(1)), request, members })
    }

    fn command(&mut self, command: UpgradeCommand) -> ApplyResult {
        self.lab.apply(Command::Upgrade(command))
    }

    fn upgrade(&self) -> &Upgrade {
        self.lab.state.upgrade().unwrap()
    }

    fn state_of(&self, id: UpgradeNodeId) -> UpgradeNodeState {
        self.upgrade().nodes.iter().find(|node| node.id == id).unwrap().state
    }

    fn respond(&mut self, node: UpgradeNodeId, action: &NodeAction) -> Option<NodeReport> {
        let phase = self.phases.entry(node).or_default();
        match (action, *phase) {
            (NodeAction::Stage { .. } | NodeAction::StageSystem, UpdatePhase::NotStarted) => {
                *phase = UpdatePhase::Staged;
            }
            (NodeAction::Install { .. } | NodeAction::UpdateSystem { .. }, UpdatePhase::Staged) => {
                *phase = UpdatePhase::Unconfirmed;
                self.changed.push(node);
            }
            (NodeAction::Reboot, UpdatePhase::NotStarted) => {
                *phase = UpdatePhase::Rebooted;
                self.changed.push(node);
            }
            (NodeAction::Confirm, UpdatePhase::Unconfirmed) => *phase = UpdatePhase::Confirmed,
            (NodeAction::RollBack, UpdatePhase::Unconfirmed | UpdatePhase::Confirmed) => {
                *phase = UpdatePhase::RolledBack;
                self.rolled_back.push(node);
            }
            _ => {}
        }
        let is_new = matches!(phase, UpdatePhase::Unconfirmed | UpdatePhase::Confirmed);
        let report = NodeReport {
            version: if is_new { "1.1.0" } else { "1.0.0" }.to_owned(),
            architecture: "x86_64".to_owned(),
            process: u64::from(is_new),
            check: Ok(1_000),
            requests: self.lab.now * 100,
            errors: 0,
            update: Ok(UpdateStatus { phase: *phase, reason: String::new() }),
        };
        if is_new { (self.defect)(node, self.lab.now, report) } else { Some(report) }
    }

    /// Runs the leader for one second.
    fn tick(&mut self) {
        self.lab.now += 1;
        let (now, state) = (Duration::from_secs(self.lab.now), self.lab.state.clone());
        for (node, request) in self.controller.requests(now, self.lab.clock(), &state) {
            if self.silent != Some(node)
                && let Some(report) = self.respond(node, &request.action)
            {
                self.controller.handle_report(now, &state, node, report);
            }
        }
        if let Some(command) = self.controller.reconcile(now, self.lab.clock(), &state) {
            self.lab.apply(command).unwrap();
        }
    }

    /// Runs until the upgrade is in `phase`, and returns the seconds that this took.
    fn run_until(&mut self, phase: UpgradePhase) -> u64 {
        let start = self.lab.now;
        while self.upgrade().phase != phase {
            assert!(self.lab.now < start + 1_000, "not {phase}: {:#?}", self.upgrade());
            self.tick();
        }
        self.lab.now - start
    }
}

#[test]
fn members_go_first_then_hosts_in_growing_waves_by_site() {
    let mut cluster = Cluster::new(20);
    cluster.start(request()).unwrap();
    let nodes = &cluster.upgrade().nodes;
    let sizes: Vec<usize> = nodes.chunk_by(|a, b| a.wave == b.wave).map(<[_]>::len).collect();
    assert_eq!(sizes, [1, 1, 4, 5, 10]);
    assert!(nodes[1..11].iter().all(|node| node.site.as_deref() == Some("a")));
    assert_eq!(cluster.lab.state.site_peers(host(1), PACKAGE_IMAGE).len(), 9);

    let finalize = ClusterCommand::Upgrade { to: Version(2) };
    assert!(cluster.lab.apply(finalize.clone()).is_err(), "the waves are not done");
    assert!(cluster.lab.apply(Command::delete::<ImageSpec>(PACKAGE_IMAGE, None)).is_err());
    cluster.run_until(UpgradePhase::AwaitingFinalize);
    assert_eq!(cluster.changed, Vec::from_iter(cluster.upgrade().nodes.iter().map(|it| it.id)));
    assert!(cluster.phases.values().all(|phase| *phase == UpdatePhase::Confirmed));
    assert_eq!(cluster.lab.state.version(), Version::FIRST);

    cluster.lab.apply(finalize).unwrap();
    assert_eq!(cluster.lab.state.version(), Version(2));
    assert!(cluster.lab.state.image(PACKAGE_IMAGE).is_none());
    assert!(cluster.command(UpgradeCommand::RollBack).is_err());
}

#[test]
fn each_host_waits_for_the_maintenance_window_of_its_own_site() {
    const HOUR_S: u64 = 3_600;
    let mut cluster = Cluster::new(4);
    // In January 1970, these windows begin at 05:00 and 02:00 UTC.
    for (n, site, zone, window) in
        [(1, "a", "Asia/Tokyo", "14:00-15:00"), (2, "b", "UTC", "02:00-03:00")]
    {
        let spec = SiteSpec {
            time_zone: zone.to_owned(),
            maintenance_windows: vec![window.parse().unwrap()],
            ..SiteSpec::default()
        };
        let manifest = Manifest::new(ObjectId::from_uuid(id(n)), name(site), spec);
        cluster.lab.apply(Command::create(manifest)).unwrap();
    }
    cluster.start(UpgradeRequest { waves: vec![100], ..request() }).unwrap();
    let mut run_from = |hour: u64| {
        cluster.lab.now = hour * HOUR_S;
        (0..HOUR_S / 2).for_each(|_| cluster.tick());
        (cluster.changed.clone(), cluster.upgrade().waiting_for.clone())
    };
    let waiting = Some("site a is outside its maintenance windows".to_owned());
    assert_eq!(run_from(1), (vec![MEMBER], waiting.clone()));
    assert_eq!(run_from(2), (vec![MEMBER, node(2), node(4)], waiting));
    assert_eq!(run_from(5), (vec![MEMBER, node(2), node(4), node(1), node(3)], None));
    assert_eq!(cluster.upgrade().phase, UpgradePhase::AwaitingFinalize);
}

#[test]
fn each_health_gate_rolls_back_the_canary_and_then_the_member() {
    let cases: [(Defect, &str); 6] = [
        (|node, _, it| (node == MEMBER).then_some(it), "does not respond"),
        (
            |node, _, it| {
                Some(if node == MEMBER {
                    it
                } else {
                    NodeReport { check: Err("no libvirt".into()), ..it }
                })
            },
            "no libvirt",
        ),
        (
            |node, now, it| {
                Some(if node == MEMBER { it } else { NodeReport { process: now / 7, ..it } })
            },
            "restarted",
        ),
        (
            |node, _, it| {
                Some(if node == MEMBER { it } else { NodeReport { check: Ok(900_000), ..it } })
            },
            "latency rose from 1 ms to 900 ms",
        ),
        (
            |node, now, it| {
                Some(if node == MEMBER { it } else { NodeReport { errors: now * 20, ..it } })
            },
            "error rate rose",
        ),
        (
            |node, _, it| {
                Some(if node == MEMBER { it } else { NodeReport { version: "1.0.0".into(), ..it } })
            },
            "version 1.0.0",
        ),
    ];
    for (defect, cause) in cases {
        let mut cluster = Cluster { defect, ..Cluster::new(6) };
        cluster.start(UpgradeRequest { failures_max: 3, ..request() }).unwrap();
        while cluster.changed.len() < 2 {
            cluster.tick();
        }
        assert!(cluster.run_until(UpgradePhase::RolledBack) < 120);
        let failure = cluster.upgrade().failure.as_ref().unwrap();
        assert!(failure.contains(cause), "{failure}");
        assert_eq!(cluster.changed, [MEMBER, node(1)]);
        assert_eq!(cluster.rolled_back, [node(1), MEMBER]);
    }
}

#[test]
fn tolerated_failure_and_disconnected_host_do_not_stop_the_others() {
    let defect: Defect = |id, _, report| (id != node(2)).then_some(report);
    let mut cluster = Cluster { defect, ..Cluster::new(6) };
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    cluster.lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    cluster.start(UpgradeRequest { failures_max: 1, ..request() }).unwrap();
    cluster.run_until(UpgradePhase::AwaitingFinalize);
    let states = [1, 2, 3].map(|n| cluster.state_of(node(n)));
    use UpgradeNodeState::{Done, Failed, Skipped};
    assert_eq!(states, [Skipped, Failed, Done]);
    assert_eq!(cluster.phases[&node(2)], UpdatePhase::Unconfirmed, "so it rolls back by itself");
}

#[test]
fn one_refusal_stops_the_upgrade_before_any_installation() {
    let mut cluster = Cluster::new(6);
    cluster.phases.insert(node(6), UpdatePhase::Refused);
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::Stopped);
    assert_eq!(cluster.changed, []);
}

#[test]
fn pause_holds_the_next_wave_and_new_leaders_repeat_no_installation() {
    let mut cluster = Cluster::new(4);
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::Installing);
    cluster.command(UpgradeCommand::SetPaused(true)).unwrap();
    (0..500).for_each(|_| cluster.tick());
    assert_eq!((cluster.changed.len(), cluster.state_of(MEMBER)), (1, UpgradeNodeState::Done));
    cluster.command(UpgradeCommand::SetPaused(false)).unwrap();
    for _ in 0..10 {
        cluster.controller = UpgradeController::default();
        (0..70).for_each(|_| cluster.tick());
    }
    assert_eq!(cluster.upgrade().phase, UpgradePhase::AwaitingFinalize);
    assert_eq!(cluster.changed.len(), 5);
    cluster.command(UpgradeCommand::RollBack).unwrap();
    cluster.run_until(UpgradePhase::RolledBack);
    assert_eq!((cluster.rolled_back.len(), cluster.rolled_back.last()), (5, Some(&MEMBER)));
}

#[test]
fn hosts_wait_for_the_replacement_of_old_members() {
    let mut cluster = Cluster::new(2);
    let packages = vec![package("package=novacron-agent")];
    cluster.start(UpgradeRequest { packages, replace_members: true, ..request() }).unwrap();
    (0..200).for_each(|_| cluster.tick());
    assert!(cluster.upgrade().waiting_for.as_ref().unwrap().contains("--replace m1"));
    assert_eq!(cluster.changed, []);
    cluster.phases.insert(MEMBER, UpdatePhase::Confirmed);
    cluster.run_until(UpgradePhase::AwaitingFinalize);
    assert_eq!(cluster.changed, [node(1), node(2)]);
}

#[test]
fn reboot_waits_for_each_drain_and_stops_at_a_host_that_keeps_a_vm() {
    let mut cluster = Cluster::new(3);
    cluster.lab.run_vm(1, "web", 2);
    cluster.lab.apply(HostCommand::Cordon { host: host(3), reason: "old".into() }).unwrap();
    cluster.start(UpgradeRequest { reboot: true, ..UpgradeRequest::default() }).unwrap();
    for (done, n) in [1, 3].into_iter().enumerate() {
        cluster.run_until(UpgradePhase::Draining);
        (0..100).for_each(|_| cluster.tick());
        assert_eq!(cluster.changed.len(), done);
        cluster.lab.apply(HostCommand::EndDrain { host: host(n) }).unwrap();
        cluster.run_until(UpgradePhase::Preparing);
    }
    cluster.lab.apply(HostCommand::Cordon { host: host(1), reason: "full".into() }).unwrap();
    cluster.run_until(UpgradePhase::Draining);
    cluster.lab.apply(HostCommand::EndDrain { host: host(2) }).unwrap();
    cluster.run_until(UpgradePhase::Stopped);
    assert_eq!(cluster.changed, [node(1), node(3)]);
    let cordons = [2, 3].map(|n| cluster.lab.state.host(host(n)).unwrap().spec.cordon.clone());
    assert_eq!(cordons, [None, Some("old".to_owned())]);
}

#[test]
fn unfit_requests_are_refused_with_their_cause() {
    let agent = |fields| UpgradeRequest {
        packages: vec![package(&format!("package=novacron-agent {fields}"))],
        ..request()
    };
    let selector = Labels::from_pairs(["site=c"]).unwrap();
    let cases = [
        (UpgradeRequest { selector, ..request() }, "no host has the labels site=c"),
        (agent("arch=arm64"), "host h1: the package is for arm64"),
        (agent("version=0.9.0"), "not newer"),
        (agent("version=1.0.0"), "no member or connected host needs"),
        (agent("upgrades-from=1.0.5"), "upgrade to 1.0.5 first"),
        (UpgradeRequest { waves: vec![50, 20, 100], ..request() }, "rising percentages"),
        (UpgradeRequest { skip_backup: false, ..request() }, "backup first"),
    ];
    let mut cluster = Cluster::new(1);
    for (request, cause) in cases {
        let message = cluster.start(request).unwrap_err().message;
        assert!(message.contains(cause), "{message}");
    }
    cluster.lab.apply(ClusterCommand::RecordBackup).unwrap();
    cluster.start(UpgradeRequest { skip_backup: false, ..request() }).unwrap();
    assert!(cluster.start(request()).is_err(), "one upgrade at a time");
}

#[test]
fn cluster_version_follows_the_oldest_member_and_never_decreases() {
    let mut lab = Fixture::new();
    let token = lab.token(70, JoinRole::Member, 1);
    let (role, member) = (JoinRole::Member, Some(addresses(2)));
    let second = Redemption { role, member, name: name("m2"), ..redemption(token, 42) };
    lab.apply(ClusterCommand::Redeem(second)).unwrap();
    let common = |second: Option<u16>| {
        let negotiated = |id| if id == MemberId(1) { Some(9) } else { second };
        upgrade::common_version(&lab.state, |id| negotiated(id).map(Version))
    };
    assert_eq!([common(None), common(Some(8))], [None, Some(Version(8))]);
    for to in [Version(8), Version(7)] {
        lab.apply(ClusterCommand::Upgrade { to }).unwrap();
        assert_eq!(lab.state.version(), Version(8));
    }
}

#[test]
fn unreachable_canary_keeps_the_larger_waves_from_going_first() {
    let mut cluster = Cluster::new(20);
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::Confirming);
    cluster.silent = Some(node(1));
    cluster.run_until(UpgradePhase::RolledBack);
    assert_eq!(cluster.changed, [MEMBER]);
}

#[test]
fn upgrade_is_an_operation_whose_cancellation_rolls_back() {
    let (mut cluster, subject) = (Cluster::new(4), OperationSubject::Upgrade);
    cluster.start(request()).unwrap();
    assert_eq!(cluster.lab.operation_on(subject), "upgrade running: staging");
    cluster.run_until(UpgradePhase::Confirming);
    cluster.command(UpgradeCommand::SetPaused(true)).unwrap();
    cluster.run_until(UpgradePhase::Preparing);
    assert_eq!(cluster.lab.operation_on(subject), "upgrade running: paused");
    let operation = cluster.lab.state.latest_operation_on(subject).unwrap().clone();
    assert_eq!(cluster.lab.state.operation_step(&operation).percent, Some(20));

    cluster.lab.cancel_on(subject).unwrap();
    assert_eq!(
        cluster.lab.state.operation(operation.meta.id).unwrap().status.state.to_string(),
        "cancelled"
    );
    assert_eq!(cluster.lab.operation_on(subject), "roll-back-upgrade running: rolling-back");
    cluster.lab.cancel_on(subject).unwrap_err();
    cluster.run_until(UpgradePhase::RolledBack);
    assert_eq!(cluster.lab.operation_on(subject), "roll-back-upgrade done");
}

#[test]
fn operation_of_an_upgrade_ends_with_its_waves_or_its_automatic_rollback() {
    let mut cluster = Cluster::new(1);
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::AwaitingFinalize);
    assert_eq!(cluster.lab.operation_on(OperationSubject::Upgrade), "upgrade done");

    let mut cluster = Cluster::new(1);
    cluster.defect = |_, _, report| Some(NodeReport { check: Err("no libvirt".into()), ..report });
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::RolledBack);
    assert_eq!(cluster.lab.operation_on(OperationSubject::Upgrade), "upgrade failed");
}

#[test]
fn only_the_hosts_of_the_current_wave_are_in_maintenance() {
    let mut cluster = Cluster::new(4);
    let in_maintenance = |cluster: &Cluster| {
        let state = &cluster.lab.state;
        state.hosts().filter(|host| state.is_in_maintenance(host)).count()
    };
    cluster.start(request()).unwrap();
    cluster.run_until(UpgradePhase::Confirming);
    assert_eq!(in_maintenance(&cluster), 0);
    cluster.run_until(UpgradePhase::Installing);
    assert_eq!(in_maintenance(&cluster), 1);
    cluster.run_until(UpgradePhase::AwaitingFinalize);
    assert_eq!(in_maintenance(&cluster), 0);
}
