//! Tests of shared pools: identity, managers, capacity, volumes and the removal of disks.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    HostCommand, KeyCommand, ResealedValue, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::alert::AlertEvaluator;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::pool::StoragePool;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::storage::pool::{
    DesiredPassphrase, LockSupport, PoolBackend, PoolHealth, PoolState,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{DataDisk, TargetState, VmState};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Digest, Labels, ObjectId, VolumeId};

use super::power::add_key;
use crate::fixture::{Fixture, host, id, name, new_vm, vm};
use crate::restore::restored;

fn hosts() -> Fixture {
    let mut lab = Fixture::new();
    for n in 1..=3 {
        lab.add_host(n, 64, 64);
    }
    lab
}

/// Three hosts that share the pool `nfs`, which host 1 manages.
fn cluster() -> Fixture {
    let mut lab = hosts();
    lab.add_shared_pool("nfs");
    lab
}

fn pool(lab: &Fixture) -> &StoragePool {
    lab.state.pool(&name("nfs")).unwrap()
}

fn directory(path: &str) -> PoolBackend {
    PoolBackend::SharedDirectory { path: path.to_owned() }
}

fn disk(gib: u64) -> DataDisk {
    DataDisk { pool: Some(name("nfs")), ..DataDisk::new(name("data"), ByteCount::gib(gib)) }
}

fn set_passphrase(lab: &mut Fixture, passphrase: Option<&[u8]>) -> ApplyResult {
    let mut manifest = Manifest::from(pool(lab));
    manifest.spec.passphrase = passphrase.map(|it| Sealed { key: 1, bytes: it.to_vec() });
    lab.apply(Command::update(manifest, None))
}

/// Creates VM `n` on host `n`.
fn place(lab: &mut Fixture, n: u128, disk: DataDisk) -> ApplyResult {
    let mut new = new_vm(n, &format!("vm-{n}"));
    new.spec.disks = vec![disk];
    lab.apply(VmCommand::Create(new))?;
    lab.apply(VmCommand::Place { vm: vm(n), host: host(n) })
}

fn disconnect(lab: &mut Fixture, n: u128) {
    let hosts = vec![(host(n), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
}

fn delete_pool(lab: &mut Fixture) -> ApplyResult {
    let id = ResourceId::Pool(pool(lab).meta.id);
    lab.apply(Command::Delete { id, expected: None })
}

/// Evaluates the built-in rules for two minutes, and returns those that fire.
fn firing_alerts(lab: &mut Fixture) -> String {
    let mut evaluator = AlertEvaluator::default();
    for now in [0, 60, 120].map(Duration::from_secs) {
        lab.now += 60;
        for rule in evaluator.start_round(&lab.state) {
            if let Some(command) = evaluator.evaluate(now, lab.clock(), &lab.state, &rule, &[]) {
                lab.apply(command).unwrap();
            }
        }
    }
    Vec::from_iter(lab.state.alerts().map(|it| it.alert.rule.as_str())).join(" ")
}

#[track_caller]
fn assert_refused(result: ApplyResult, cause: &str) {
    let message = result.unwrap_err().message;
    assert!(message.contains(cause), "{message}");
}

#[test]
fn capacity_is_counted_once_and_a_vm_changes_only_its_own_host() {
    let mut lab = cluster();
    let before = lab.state.desired_set(host(1));
    place(&mut lab, 2, disk(60)).unwrap();
    assert_eq!(lab.state.desired_set(host(1)), before);
    assert_refused(place(&mut lab, 3, disk(60)), "only 40 GiB is unallocated");
    let mut spec = lab.state.vm(vm(2)).unwrap().spec.clone();
    spec.disks[0].name = name("other");
    assert_refused(lab.edit(2, spec, 900), "cannot allocate 60 GiB");

    let mut manifest = Manifest::from(pool(&lab));
    manifest.spec.settings.overcommit_percent = Some(200);
    lab.apply(Command::update(manifest, None)).unwrap();
    place(&mut lab, 3, disk(60)).unwrap();
    lab.report_pool(host(1), "nfs", |it, _| it.space.as_mut().unwrap().free = ByteCount::ZERO);
    assert_refused(place(&mut lab, 1, disk(1)), "its storage is full");
}

#[test]
fn host_with_other_storage_or_broken_locks_is_excluded() {
    let mut lab = cluster();
    assert_eq!(firing_alerts(&mut lab), "");
    lab.report_pool(host(2), "nfs", |it, _| it.token = Some(ObjectId::from_uuid(id(999))));
    assert_refused(place(&mut lab, 2, disk(1)), "its pool nfs is mismatched");
    for locks in [LockSupport::Broken, LockSupport::Unknown] {
        lab.report_pool(host(3), "nfs", |it, _| it.locks = locks);
    }
    assert_refused(place(&mut lab, 3, disk(1)), "its pool nfs is unavailable");
    assert_eq!(lab.state.pool_state(pool(&lab)), PoolState::Degraded);
    assert!(pool(&lab).status.fences);
    assert_eq!(firing_alerts(&mut lab), "pool-unhealthy");
}

#[test]
fn two_pools_cannot_have_the_same_storage() {
    let mut lab = cluster();
    assert_refused(lab.create_pool("inner", directory("/mnt/nfs/a")), "pool nfs is in /mnt/nfs");
    lab.create_pool("alias", directory("/srv/nfs")).unwrap();
    let token = pool(&lab).status.token;
    for n in 1..=3 {
        lab.report_pool(host(n), "alias", |it, _| it.token = token);
    }
    let alias = lab.state.pool(&name("alias")).unwrap();
    assert_eq!(lab.state.pool_state(alias), PoolState::Unavailable);
    let problem = lab.state.pool_problem(alias, lab.state.host(host(1)).unwrap());
    assert_eq!(problem, "it sees the storage of pool nfs");
}

#[test]
fn each_host_is_asked_once_to_initialise_read_only_storage() {
    let mut lab = hosts();
    lab.create_pool("nfs", directory("/mnt/nfs")).unwrap();
    for n in [1, 2, 3].repeat(4) {
        let is_manager = pool(&lab).status.manager == Some(host(n));
        let health = if is_manager { PoolHealth::Unavailable } else { PoolHealth::Pending };
        lab.report_pool(host(n), "nfs", |it, _| {
            (it.health, it.token, it.message) = (health, None, "no token".to_owned());
        });
    }
    assert_eq!(pool(&lab).status.failed_managers, [host(1), host(2)]);
    assert_eq!(lab.state.pool_state(pool(&lab)), PoolState::Unavailable);
}

#[test]
fn volume_outlives_the_hosts_that_listed_it_and_attaches_anywhere() {
    let mut lab = cluster();
    let (id, size) = (VolumeId::from_uuid(id(60)), ByteCount::gib(80));
    let volume = Volume { id, name: name("logs"), size, pool: Some(name("nfs")), project: None };
    for n in [2, 1] {
        lab.report_pool(host(n), "nfs", |_, inventory| inventory.volumes = vec![volume.clone()]);
        assert_eq!(lab.state.pool_allocated(pool(&lab)), size);
    }
    lab.report_pool(host(2), "nfs", |_, inventory| inventory.volumes.clear());
    lab.apply(Command::Delete { id: ResourceId::Host(host(1)), expected: None }).unwrap();
    assert_eq!(lab.state.volume(id).unwrap().0.meta.id, host(2));
    assert_refused(delete_pool(&mut lab), "1 volume(s)");
    place(&mut lab, 3, DataDisk { volume: Some(id), ..disk(80) }).unwrap();
    assert_eq!(lab.state.pool_allocated(pool(&lab)), size);

    lab.act(3, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    lab.report(3, VmState::Absent, "").unwrap();
    assert!(pool(&lab).status.removals[&vm(3)].request.deleted_disks.is_empty());
}

#[test]
fn another_host_removes_the_disks_of_a_vm_whose_host_is_lost() {
    let mut lab = cluster();
    place(&mut lab, 1, disk(1)).unwrap();
    assert_refused(delete_pool(&mut lab), "VM vm-1");
    disconnect(&mut lab, 1);
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    assert!(pool(&lab).status.removals.is_empty(), "the guest may still be running");
    lab.now += 60;
    lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
    let removals = |n| lab.state.desired_set(host(n)).unwrap().pools.remove(0).removals;
    assert_eq!(removals(2)[0].deleted_disks, [name("data")]);
    assert!(removals(3).is_empty());
    assert_refused(delete_pool(&mut lab), "still being removed");
    assert_refused(lab.create_vm(1, "restored"), "a deleted VM with its id");
    lab.report_pool(host(2), "nfs", |it, _| it.removed = vec![vm(1)]);
    delete_pool(&mut lab).unwrap();
    assert!(lab.state.desired_set(host(2)).unwrap().pools.is_empty());
}

#[test]
fn deselected_host_keeps_the_pool_until_its_last_vm_is_gone() {
    let mut lab = cluster();
    place(&mut lab, 2, disk(1)).unwrap();
    let mut manifest = Manifest::from(pool(&lab));
    manifest.spec.settings.host_labels = Labels::from_pairs(["site=b"]).unwrap();
    lab.apply(Command::update(manifest, None)).unwrap();
    let counts =
        |lab: &Fixture| [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap().pools.len());
    assert_eq!(counts(&lab), [0, 1]);
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    lab.report(2, VmState::Absent, "").unwrap();
    assert_eq!(counts(&lab), [0, 0]);
}

#[test]
fn restore_recovers_a_newer_pool_and_deletes_no_disk_of_a_vm_that_moved() {
    let mut before = hosts();
    let mut lab = restored(&before.state);
    before.add_shared_pool("nfs");
    place(&mut before, 1, disk(1)).unwrap();
    let (host, set) = (host(1), before.state.desired_set(host(1)).unwrap());
    lab.apply(HostCommand::ResyncPools { host, held: set.pools }).unwrap();
    assert_eq!(pool(&lab).status.token, pool(&before).status.token);
    // This is what the source of a finished migration holds.
    let copy = DesiredVm { target: TargetState::Absent, ..set.vms[0].clone() };
    lab.apply(HostCommand::ResyncVms { host, held: vec![(copy, VmState::Stopped)] }).unwrap();
    let generation = set.generation;
    lab.apply(HostCommand::FinishResync { host, generation, vms: vec![vm(1)] }).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert!(lab.state.vm(vm(1)).is_none() && pool(&lab).status.removals.is_empty());
}

#[test]
fn restore_recovers_a_pool_that_was_made_again_and_ignores_its_predecessor() {
    let mut before = cluster();
    let (mut lab, old) =
        (restored(&before.state), before.state.desired_set(host(2)).unwrap().pools);
    delete_pool(&mut before).unwrap();
    before.create_pool("nfs", directory("/mnt/new")).unwrap();
    let new = before.state.desired_set(host(1)).unwrap().pools;
    for (host, held) in [(host(1), new), (host(2), old)] {
        lab.apply(HostCommand::ResyncPools { host, held }).unwrap();
        assert_eq!(pool(&lab).meta.id, pool(&before).meta.id);
    }
}

#[test]
fn hosts_with_one_initiator_name_are_named_as_the_cause() {
    let mut lab = cluster();
    let report = |lab: &mut Fixture, n, initiator: &[u8]| {
        lab.report_pool(host(n), "nfs", |it, _| it.initiator = Some(Digest::of(initiator)));
    };
    report(&mut lab, 1, b"image");
    report(&mut lab, 2, b"own");
    assert_eq!(firing_alerts(&mut lab), "");
    report(&mut lab, 3, b"image");
    let problem = lab.state.pool_problem(pool(&lab), lab.state.host(host(1)).unwrap());
    assert!(problem.contains(&format!("as {};", lab.state.host(host(3)).unwrap())), "{problem}");
    assert_eq!(firing_alerts(&mut lab), "pool-unhealthy");
}

#[test]
fn passphrase_that_a_restore_brings_back_can_be_corrected_again() {
    let mut before = hosts();
    add_key(&mut before, 1);
    before.create_pool("nfs", directory("/mnt/nfs")).unwrap();
    set_passphrase(&mut before, Some(b"mistyped")).unwrap();
    let mut lab = restored(&before.state);
    set_passphrase(&mut before, Some(b"correct")).unwrap();
    (1..=2).for_each(|n| before.report_pool(host(n), "nfs", |_, _| {}));

    let held = before.state.desired_set(host(1)).unwrap().pools;
    assert!(held[0].token.is_some() && held[0].fences);
    lab.apply(HostCommand::ResyncPools { host: host(1), held }).unwrap();
    assert!(pool(&lab).status.fences);
    set_passphrase(&mut lab, Some(b"correct")).unwrap();
}

#[test]
fn only_a_pool_with_a_passphrase_takes_encrypted_vms_and_the_passphrase_stays() {
    let mut lab = hosts();
    add_key(&mut lab, 1);
    lab.create_pool("nfs", directory("/mnt/nfs")).unwrap();
    let can_encrypt =
        |lab: &Fixture| lab.state.host(host(2)).unwrap().can_encrypt(Some(&name("nfs")));
    // A host's word does not make a shared pool encrypted.
    lab.report_pool(host(2), "nfs", |it, inventory| {
        it.health = PoolHealth::Pending;
        inventory.encryption.pools.insert(Some(name("nfs")));
    });
    assert!(!can_encrypt(&lab));
    set_passphrase(&mut lab, Some(b"stored")).unwrap();
    assert!(can_encrypt(&lab));

    lab.report_pool(host(1), "nfs", |_, _| {});
    for other in [None, Some(b"other".as_slice())] {
        assert_refused(set_passphrase(&mut lab, other), "cannot change the encryption of pool nfs");
    }
    add_key(&mut lab, 2);
    assert_refused(lab.apply(KeyCommand::Retire { key: 1 }), "key");
    let (holder, new) =
        (Some(ResourceId::Pool(pool(&lab).meta.id)), Sealed { key: 2, bytes: vec![2] });
    let value = ResealedValue { holder, old: Digest::of(b"stored"), new: new.clone() };
    lab.apply(KeyCommand::Reseal(vec![value])).unwrap();
    let sent = lab.state.desired_set(host(2)).unwrap().pools.remove(0).passphrase;
    assert_eq!(sent, Some(DesiredPassphrase::Sealed(new)));
}

#[test]
fn new_hosts_use_a_pool_that_fences_only_after_a_test_of_their_locks() {
    let mut lab = cluster();
    (1..=3).for_each(|n| disconnect(&mut lab, n));
    for n in [4, 5] {
        lab.add_host(n, 64, 64);
        lab.report_pool(host(n), "nfs", |it, _| it.locks = LockSupport::Unknown);
    }
    assert_eq!(pool(&lab).status.manager, Some(host(4)));
    assert_refused(place(&mut lab, 4, disk(1)), "its pool nfs is pending");
    lab.report_pool(host(5), "nfs", |_, _| {});
    assert_eq!(lab.state.pool_hosts(pool(&lab), PoolHealth::Ready).count(), 2);
}

#[test]
fn zpool_belongs_to_one_pool_and_its_disks_cannot_be_replicated() {
    let (mut lab, zfs) = (hosts(), |dataset: &str| PoolBackend::Zfs { dataset: dataset.into() });
    lab.create_pool("zfs", zfs("tank/vms")).unwrap();
    lab.create_pool("other", zfs("tank2/vms")).unwrap();
    let refused = lab.create_pool("twin", zfs("tank/more")).unwrap_err().message;
    assert!(refused.contains("pool zfs is in"), "{refused}");

    let mut new = new_vm(1, "db");
    new.spec.disks = vec![DataDisk { pool: Some(name("zfs")), ..disk(1) }];
    new.spec.replicate = "15m".parse().ok();
    let refused = lab.apply(VmCommand::Create(new)).unwrap_err().message;
    assert!(refused.contains("at an interval: its type is zfs; use `sync`"), "{refused}");
}
