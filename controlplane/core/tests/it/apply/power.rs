//! The BMCs of hosts: who may use them, and for what.

use novacron_controlplane_core::command::{
    HostCommand, KeyCommand, RebalanceCommand, ReportedTakeover, ResealedValue, SiteCommand,
    VmCommand,
};
use novacron_controlplane_core::controllers::locked_keys::LockedKeys;
use novacron_controlplane_core::controllers::power_saving::{PowerSavingController, PowerStep};
use novacron_controlplane_core::outcome::RejectionCode;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::host::{HostBmc, HostSpec, POWER_SAVING_CORDON};
use novacron_controlplane_core::resources::identity::secret::{DataKey, WrappedKey};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Actor, Envelope};
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::power::PowerAction;
use novacron_protocol::site::register::{Ownership, TakeoverCause, VoterId};
use novacron_protocol::site::status::{HostLossTolerance, SiteHealth};
use novacron_protocol::vm::{DataDisk, HaPolicy, VmSpec, VmState};
use novacron_protocol::wire::site::LeaseReport;
use novacron_protocol::{ByteCount, Digest, HostId, Timestamp, UserId};

use super::sites::settle;
use crate::fixture::{Fixture, code, event_lines, host, id, name, new_vm, operation, vm};

pub(super) fn add_key(lab: &mut Fixture, id: u32) {
    let wrapped = WrappedKey::Vault { ciphertext: "vault:v1:AAAA".to_owned() };
    let key = DataKey { id, fingerprint: Digest([1; 32]), wrapped, created_at: lab.clock() };
    lab.apply(KeyCommand::Add(key)).unwrap();
}

fn set_bmc(lab: &mut Fixture, password: &[u8]) {
    let settings = r#"{"protocol": "ipmi", "address": "192.0.2.21:623", "user": "admin",
        "power_off_when_empty": true}"#;
    let settings = serde_json::from_str(settings).unwrap();
    let bmc = HostBmc { settings, password: Sealed { key: 1, bytes: password.to_vec() } };
    lab.apply(HostCommand::SetBmc { host: host(1), bmc: Some(Box::new(bmc)) }).unwrap();
}

/// Host 1 has a BMC, and shares its site with host 2 but not with host 3.
fn shop() -> Fixture {
    let mut lab = Fixture::new();
    for (n, label) in (1..).zip(["site=a", "site=a", "site=b"]) {
        lab.add_host(n, 8, 8);
        lab.label(n, [label]);
    }
    add_key(&mut lab, 1);
    set_bmc(&mut lab, b"stored");
    lab
}

#[test]
fn only_connected_peers_of_the_same_site_use_a_bmc() {
    let mut lab = shop();
    let clients = |lab: &Fixture| {
        let owner = lab.state.host(host(1)).unwrap();
        Vec::from_iter(lab.state.bmc_clients(owner).map(|it| it.meta.id))
    };
    assert_eq!(clients(&lab), [host(2)]);
    let hosts = vec![(host(2), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    assert!(clients(&lab).is_empty());
}

#[test]
fn cutting_the_power_of_a_running_host_with_vms_needs_force() {
    let mut lab = shop();
    let request = |n, action, force| HostCommand::RequestPower { host: host(n), action, force };
    assert_eq!(code(lab.apply(request(2, PowerAction::On, true))), RejectionCode::Conflict);
    lab.apply(request(1, PowerAction::Off, false)).unwrap();
    lab.run_vm(1, "till", 1);
    for action in [PowerAction::Off, PowerAction::Cycle] {
        assert_eq!(code(lab.apply(request(1, action, false))), RejectionCode::Conflict);
        lab.apply(request(1, action, true)).unwrap();
    }
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(request(1, PowerAction::Off, false)).unwrap();
}

#[test]
fn a_user_cannot_have_the_leader_switch_a_host_on_by_cordoning_it() {
    let (mut lab, reason) = (shop(), POWER_SAVING_CORDON.to_owned());
    let cordon = HostCommand::Cordon { host: host(1), reason: reason.clone() };
    let drain = HostCommand::Drain { host: host(1), reason, parallel: 1, operation: operation(9) };
    for command in [cordon, drain] {
        let user = Actor::User { id: UserId::from_uuid(id(8)), name: name("clerk") };
        let envelope = Envelope::from_actor(lab.clock(), user, command.into());
        let refusal = lab.apply_envelope(envelope).unwrap_err();
        assert!(refusal.message.contains("reserved"), "{refusal:?}");
    }
}

#[test]
fn bmc_password_survives_a_key_rotation() {
    let mut lab = shop();
    add_key(&mut lab, 2);
    assert_eq!(code(lab.apply(KeyCommand::Retire { key: 1 })), RejectionCode::Conflict);
    let (holder, new) = (Some(ResourceId::Host(host(1))), Sealed { key: 2, bytes: vec![2] });
    let value = ResealedValue { holder, old: Digest::of(b"stored"), new };
    lab.apply(KeyCommand::Reseal(vec![value])).unwrap();
    lab.apply(KeyCommand::Retire { key: 1 }).unwrap();
}

#[test]
fn voters_get_the_bmcs_of_their_site_and_hear_of_a_new_password() {
    let mut lab = shop();
    for (site, voters) in [("a", vec![host(1), host(2)]), ("b", vec![host(3)])] {
        let command = SiteCommand::SetVoters { site: site.to_owned(), voters };
        lab.apply(novacron_controlplane_core::Command::Site(command)).unwrap();
    }
    let view = |n| {
        let site = lab.state.desired_set(host(n)).unwrap().site.unwrap();
        (site.has_bmc, site.peers.iter().filter(|peer| peer.bmc.is_some()).count())
    };
    assert_eq!([1, 2, 3].map(view), [(true, 0), (false, 1), (false, 0)]);
    let before = lab.state.desired_set(host(2)).unwrap().generation;
    set_bmc(&mut lab, b"another");
    assert!(lab.state.desired_set(host(2)).unwrap().generation > before);
}

#[test]
fn voter_gets_no_desired_set_while_the_bmc_password_of_a_peer_is_locked() {
    let mut lab = shop();
    settle(&mut lab);
    let withheld = LockedKeys([1].into()).withheld_hosts(&lab.state);
    assert_eq!(Vec::from_iter(withheld), [host(2)]);
}

/// Like [`shop`], with an HA VM on host 1.
fn shop_with_till() -> Fixture {
    let (mut lab, mut new) = (shop(), new_vm(1, "till"));
    settle(&mut lab);
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    settle(&mut lab);
    lab
}

fn apply_site(lab: &mut Fixture, command: SiteCommand) {
    lab.apply(novacron_controlplane_core::Command::Site(command)).unwrap();
}

#[test]
fn site_status_counts_the_bmc_of_a_host_with_ha_vms() {
    let mut lab = shop_with_till();
    let voters = [VoterId::Host(host(2)), VoterId::Witness].into();
    let status = LeaseReport { voters, ..LeaseReport::default() };
    apply_site(&mut lab, SiteCommand::Report { host: host(1), status, events: Vec::new() });
    assert_eq!(lab.state.site_status("a").survives_host_loss, HostLossTolerance::WithUplinkOrBmc);
    lab.apply(HostCommand::SetBmc { host: host(1), bmc: None }).unwrap();
    assert_eq!(lab.state.site_status("a").survives_host_loss, HostLossTolerance::WithUplink);
}

#[test]
fn site_status_lists_a_failing_bmc_instead_of_counting_on_it() {
    let mut lab = shop_with_till();
    let voters = [VoterId::Host(host(2)), VoterId::Witness].into();
    let status = LeaseReport { voters, ..LeaseReport::default() };
    apply_site(&mut lab, SiteCommand::Report { host: host(1), status, events: Vec::new() });
    let status = LeaseReport { failing_bmc: Some(host(1)), ..LeaseReport::default() };
    apply_site(&mut lab, SiteCommand::Report { host: host(2), status, events: Vec::new() });
    let site = lab.state.site_status("a");
    assert_eq!(site.survives_host_loss, HostLossTolerance::WithUplink);
    assert_eq!(site.health, SiteHealth::Degraded);
    assert!(site.hosts[0].problem.as_ref().unwrap().contains("cannot read the BMC"), "{site:?}");

    lab.apply(HostCommand::SetBmc { host: host(1), bmc: None }).unwrap();
    assert_eq!(lab.state.site_status("a").health, SiteHealth::Healthy);
}

#[test]
fn host_that_was_off_is_held_off_although_it_still_counts_as_connected() {
    let mut lab = shop_with_till();
    let status = LeaseReport { unreachable: [host(1)].into(), ..LeaseReport::default() };
    apply_site(&mut lab, SiteCommand::Report { host: host(2), status, events: Vec::new() });
    let known = lab.state.host(host(1)).unwrap().status.generation;
    let epoch = lab.state.vm(vm(1)).unwrap().status.epoch;
    let offer = Ownership {
        epoch,
        host: host(1),
        standby: host(2),
        has_disks: true,
        takeover: None,
        released_at: Timestamp::ZERO,
    };
    let ownership = offer.claimed(lab.clock(), TakeoverCause::Bmc);
    let takeovers = vec![ReportedTakeover { vm: vm(1), ownership, request: None }];
    apply_site(&mut lab, SiteCommand::LearnTakeovers { host: host(2), takeovers });
    assert!(lab.state.host(host(1)).unwrap().status.fence > known);
}

#[test]
fn host_with_a_bmc_is_not_parted_from_an_unreachable_standby_host() {
    let mut lab = shop_with_till();
    let move_host = |lab: &mut Fixture, n| {
        let mut moved = Manifest::<HostSpec>::from(lab.state.host(host(n)).unwrap());
        moved.spec.site = Some(name("b"));
        lab.apply(novacron_controlplane_core::Command::update(moved, None))
    };
    let hosts = vec![(host(2), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    for n in [1, 2] {
        assert_eq!(code(move_host(&mut lab, n)), RejectionCode::Conflict);
    }
    let hosts = vec![(host(2), Connectivity::Connected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    move_host(&mut lab, 1).unwrap();
}

#[test]
fn new_site_label_waits_for_an_unreachable_standby_host() {
    let mut lab = shop_with_till();
    let site = |lab: &Fixture| lab.state.host(host(1)).unwrap().site_name().to_owned();
    let hosts = vec![(host(2), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.label(1, ["site=b"]);
    assert_eq!(site(&lab), "a");
    assert!(lab.state.desired_set(host(1)).unwrap().site.unwrap().knows(host(2)));
    assert!(event_lines(&lab.state).contains("stays in site a"));

    let hosts = vec![(host(2), Connectivity::Connected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    assert_eq!(site(&lab), "b");
}

#[test]
fn only_an_edit_that_gives_something_up_outdates_the_spec_of_the_standby_host() {
    let mut lab = shop_with_till();
    let mut spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    let edit = |lab: &mut Fixture, spec: &VmSpec, operation| {
        lab.edit(1, spec.clone(), operation).unwrap();
        lab.report(1, VmState::Running, "").unwrap();
        let [own, standby] = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());
        let stamps =
            [&own.vms[0], &standby.standby[0]].map(|it| it.failover.as_ref().unwrap().released_at);
        assert_eq!(stamps[0], stamps[1]);
        stamps[0]
    };
    spec.disks.push(DataDisk::new(name("data"), ByteCount::mib(1)));
    assert_eq!(edit(&mut lab, &spec, 901), Timestamp::ZERO);
    spec.disks.clear();
    assert!(edit(&mut lab, &spec, 902) > Timestamp::ZERO);
}

#[test]
fn address_is_free_only_once_the_standby_host_knows_that_it_was_given_up() {
    let (mut lab, mut other) = (shop_with_till(), new_vm(2, "other"));
    let mut spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    other.spec.networks[0].mac = Some(spec.networks[0].mac_address(vm(1), 0));
    spec.networks.clear();
    lab.edit(1, spec, 901).unwrap();
    let refusal = lab.apply(VmCommand::Create(other.clone())).unwrap_err();
    assert!(refusal.message.contains("already has a NIC"), "{refusal:?}");

    let generation = lab.state.host(host(2)).unwrap().status.generation;
    lab.apply(HostCommand::Observe { host: host(2), generation, vms: Vec::new() }).unwrap();
    lab.apply(VmCommand::Create(other)).unwrap();
}

#[test]
fn reported_takeover_does_not_hold_off_a_host_of_another_site() {
    let mut lab = shop_with_till();
    let status = LeaseReport { unreachable: [host(3)].into(), ..LeaseReport::default() };
    apply_site(&mut lab, SiteCommand::Report { host: host(1), status, events: Vec::new() });
    let fence = lab.state.host(host(3)).unwrap().status.fence;
    let epoch = lab.state.vm(vm(1)).unwrap().status.epoch + 1;
    let takeover = Some((lab.clock(), TakeoverCause::Bmc));
    let ownership = Ownership {
        epoch,
        host: host(1),
        standby: host(3),
        has_disks: true,
        takeover,
        released_at: Timestamp::ZERO,
    };
    let takeovers = vec![ReportedTakeover { vm: vm(1), ownership, request: None }];
    apply_site(&mut lab, SiteCommand::LearnTakeovers { host: host(1), takeovers });
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.epoch, epoch);
    let stranger = &lab.state.host(host(3)).unwrap().status;
    assert_eq!((stranger.fence, stranger.leftovers.len()), (fence, 0));
}

/// Four hosts of one site, of which 1 and 4 are empty. Host 1 has a BMC.
fn half_empty_site() -> Fixture {
    let mut lab = Fixture::new();
    for n in 1..=4 {
        lab.add_host(n, 8, 8);
    }
    lab.run_vm(2, "vm2", 2);
    lab.run_vm(3, "vm3", 3);
    add_key(&mut lab, 1);
    set_bmc(&mut lab, b"stored");
    lab
}

fn consolidate(lab: &mut Fixture) {
    let settings = serde_json::from_str(r#"{"mode": "automatic", "goal": "consolidate"}"#).unwrap();
    lab.apply(RebalanceCommand::Configure(settings)).unwrap();
}

fn cordon_to_save_power(lab: &mut Fixture) {
    let reason = POWER_SAVING_CORDON.to_owned();
    lab.apply(HostCommand::Cordon { host: host(1), reason }).unwrap();
}

fn set_connectivity(lab: &mut Fixture, connectivity: Connectivity) {
    lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(1), connectivity)] }).unwrap();
}

/// Returns the controller of a new leader, as a function that lets some seconds pass and reconciles.
fn new_leader() -> impl FnMut(&mut Fixture, u64) -> Vec<(HostId, PowerStep)> {
    let mut controller = PowerSavingController::default();
    move |lab, seconds| {
        lab.now += seconds;
        controller.reconcile(&lab.state, lab.clock())
    }
}

#[test]
fn empty_host_is_off_only_while_its_site_has_a_spare_one() {
    let (mut lab, mut steps_after) = (half_empty_site(), new_leader());
    assert!(steps_after(&mut lab, 0).is_empty() && steps_after(&mut lab, 3_600).is_empty());
    consolidate(&mut lab);
    assert!(steps_after(&mut lab, 0).is_empty(), "the cooldown comes first");
    assert_eq!(steps_after(&mut lab, 3_600), [(host(1), PowerStep::PowerOff)]);

    cordon_to_save_power(&mut lab);
    assert!(steps_after(&mut lab, 5).is_empty());
    set_connectivity(&mut lab, Connectivity::Disconnected);
    assert!(steps_after(&mut lab, 3_600).is_empty());

    lab.run_vm(4, "vm4", 4);
    assert_eq!(steps_after(&mut lab, 5), [(host(1), PowerStep::PowerOn)]);
    assert!(steps_after(&mut lab, 5).is_empty(), "it needs time to boot");
    assert_eq!(steps_after(&mut lab, 300), [(host(1), PowerStep::PowerOn)]);
    set_connectivity(&mut lab, Connectivity::Connected);
    assert_eq!(steps_after(&mut lab, 5), [(host(1), PowerStep::Resume)]);
}

#[test]
fn host_that_the_previous_leader_has_just_shut_down_comes_on_again() {
    let (mut lab, mut steps_after) = (half_empty_site(), new_leader());
    consolidate(&mut lab);
    cordon_to_save_power(&mut lab);
    assert!(steps_after(&mut lab, 1).is_empty(), "it only seems to be connected");
    set_connectivity(&mut lab, Connectivity::Disconnected);
    assert!(steps_after(&mut lab, 30).is_empty());

    lab.run_vm(4, "vm4", 4);
    assert_eq!(steps_after(&mut lab, 5), [(host(1), PowerStep::PowerOn)]);
    let mut steps_after = new_leader();
    assert_eq!(steps_after(&mut lab, 1), [(host(1), PowerStep::PowerOn)]);
    set_connectivity(&mut lab, Connectivity::Connected);
    assert_eq!(steps_after(&mut lab, 60), [(host(1), PowerStep::Resume)]);
}

#[test]
fn new_leader_uncordons_a_host_that_stays_up() {
    let (mut lab, mut steps_after) = (half_empty_site(), new_leader());
    consolidate(&mut lab);
    cordon_to_save_power(&mut lab);
    assert!(steps_after(&mut lab, 1).is_empty() && steps_after(&mut lab, 299).is_empty());
    assert_eq!(steps_after(&mut lab, 2), [(host(1), PowerStep::Resume)]);
}
