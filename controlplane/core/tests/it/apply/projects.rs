//! Tests of project namespaces and quotas.

use novacron_controlplane_core::command::{
    HostCommand, ImageCommand, NewClone, NewVm, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::identity::project::RESERVATION_TIMEOUT;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Envelope, RejectionCode};
use novacron_protocol::identity::project::{ProjectSpec, Quota};
use novacron_protocol::limits::{VOLUMES_PER_HOST_AND_PROJECT_MAX, VOLUMES_PER_HOST_MAX};
use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::storage::trash::{TrashKind, TrashListing, TrashPart};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{DataDisk, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, Digest, ImageId, ObjectId, VcpuCount, VolumeId};

use crate::fixture::{self, Fixture, code, host, id, name, operation, vm};

const IMAGE: ImageId = ImageId(Digest([7; 32]));

fn shop(quota: Quota) -> Manifest<ProjectSpec> {
    let spec = ProjectSpec { quota, ..ProjectSpec::default() };
    Manifest::new(ObjectId::from_uuid(id(70)), name("shop"), spec)
}

fn in_shop(lab: &mut Fixture, command: impl Into<Command>) -> ApplyResult {
    let envelope = Envelope::system(lab.clock(), command.into());
    lab.apply_envelope(Envelope { project: Some(name("shop")), ..envelope })
}

/// A VM with 2 vCPUs, 1 GiB of memory and a 1 GiB data disk.
fn shop_vm(n: u128, vm_name: &str) -> NewVm {
    let mut new = fixture::new_vm(n, vm_name);
    new.spec.image = Some(IMAGE);
    new.spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    new
}

/// A cluster whose project `shop` runs the VM `web`.
fn lab_with(quota: Quota) -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 64, 64);
    lab.apply(Command::create(shop(quota))).unwrap();
    let mut image = fixture::new_image();
    (image.boot.image, image.operation) = (IMAGE, operation(501));
    in_shop(&mut lab, ImageCommand::Import(image)).unwrap();
    in_shop(&mut lab, VmCommand::Create(shop_vm(1, "web"))).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab
}

/// Leaves `gib` for disks and volumes, beside the image.
fn disk_quota(gib: u64) -> Quota {
    Quota { disk: Some(ByteCount::gib(gib) + fixture::new_image().size), ..Quota::default() }
}

fn report_volume(lab: &mut Fixture, n: u128, project: &str) {
    let mut inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    let (id, size, project) = (VolumeId::from_uuid(id(n)), ByteCount::gib(1), Some(name(project)));
    inventory.volumes.push(Volume { id, name: name("spare"), size, pool: None, project });
    lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
}

#[test]
fn pool_admits_only_its_projects_and_kept_disks_stay_in_the_quota() {
    let mut lab = lab_with(disk_quota(10));
    lab.add_shared_pool("nfs");
    let mut new = shop_vm(2, "db");
    new.spec.disks[0].pool = Some(name("nfs"));
    for (project, is_admitted) in [("default", false), ("shop", true)] {
        let mut pool = Manifest::from(lab.state.pool(&name("nfs")).unwrap());
        pool.spec.settings.projects = vec![name(project)];
        lab.apply(Command::update(pool, None)).unwrap();
        assert_eq!(in_shop(&mut lab, VmCommand::Create(new.clone())).is_ok(), is_admitted);
    }
    lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap();
    lab.act(2, VmAction::Delete { keep_disks: true, purge: false }, 900).unwrap();
    lab.report(2, VmState::Absent, "").unwrap();
    let usage = lab.state.quota_usage(lab.state.project("shop").unwrap());
    assert_eq!((usage.vms, Some(usage.disk)), (1, disk_quota(2).disk));
}

#[test]
fn space_that_a_san_keeps_from_deleted_snapshots_stays_in_the_quota() {
    let mut lab = lab_with(Quota::default());
    let device = PoolBackend::SharedDevice { device: "/dev/disk/by-id/a".to_owned() };
    lab.create_pool("san", device).unwrap();
    lab.report_pool(host(1), "san", |_, _| {});
    let mut new = shop_vm(2, "db");
    new.spec.disks[0].pool = Some(name("san"));
    in_shop(&mut lab, VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap();
    let [before, _, after] = [0, 3, 0].map(|snapshots| {
        let generation = lab.state.vm(vm(2)).unwrap().status.revision;
        let report =
            ObservedVm { snapshots, ..ObservedVm::new(vm(2), generation, VmState::Running) };
        lab.apply(HostCommand::Observe { host: host(1), generation, vms: vec![report] }).unwrap();
        lab.state.quota_usage(lab.state.project("shop").unwrap()).disk
    });
    assert_eq!(after, before + ByteCount::gib(3));
}

#[test]
fn replica_that_a_host_keeps_by_itself_belongs_to_the_project_of_its_vm() {
    let mut lab = lab_with(Quota::default());
    let part = TrashPart::new(ObjectId::from_uuid(id(9)), TrashKind::Replica);
    let parts = vec![TrashPart { vm: Some(vm(1)), is_kept: true, ..part }];
    let mut inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    inventory.trash = vec![TrashListing { pool: None, parts }];
    lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
    assert_eq!(lab.state.trash().entries().next().unwrap().project, name("shop"));
}

#[test]
fn vms_of_two_projects_share_a_name_but_not_a_domain_name() {
    let mut lab = lab_with(Quota::default());
    assert_eq!(
        code(in_shop(&mut lab, VmCommand::Create(shop_vm(2, "web")))),
        RejectionCode::NameTaken
    );
    lab.run_vm(2, "web", 1);
    in_shop(&mut lab, VmCommand::Adopt { host: host(1), vm: shop_vm(3, "mail") }).unwrap();
    lab.run_vm(4, "mail", 1);
    let set = lab.state.desired_set(host(1)).unwrap();
    let domains: Vec<_> = set.vms.iter().map(|it| it.domain_name().as_str()).collect();
    assert_eq!(domains, ["web-000000000001", "web", "mail", "mail-000000000004"]);
    assert_eq!((&set.vms[0].project, &set.vms[1].project), (&Some(name("shop")), &None));
}

#[test]
fn each_quota_limits_create_clone_and_adopt() {
    let none = Quota::default();
    let memory = Some(ByteCount::gib(1));
    for quota in [
        Quota { vms: Some(1), ..none },
        Quota { vcpus: Some(3), ..none },
        Quota { memory, ..none },
        disk_quota(1),
    ] {
        let mut lab = lab_with(quota);
        let new = NewClone {
            id: vm(2),
            name: name("db"),
            start: StartPolicy::Start,
            operation: operation(2),
            network_config: None,
        };
        for command in [
            VmCommand::Create(shop_vm(2, "db")),
            VmCommand::Clone { source: vm(1), new, expected: None },
            VmCommand::Adopt { host: host(1), vm: shop_vm(2, "db") },
        ] {
            assert_eq!(code(in_shop(&mut lab, command)), RejectionCode::QuotaExceeded, "{quota:?}");
        }
        lab.create_vm(2, "db").expect("the default project has no quota");
    }
}

#[test]
fn project_above_its_quota_can_shrink_but_not_grow() {
    let mut lab = lab_with(Quota::default());
    lab.apply(Command::update(shop(Quota { vcpus: Some(0), ..Quota::default() }), None)).unwrap();
    assert_eq!(lab.state.projects_at_quota(), 1);
    let mut spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    spec.cpus = VcpuCount(3);
    assert_eq!(
        lab.edit(1, spec.clone(), 1).unwrap_err().message,
        "VM web does not fit in project shop: its vCPU quota is 0, and usage would rise from 2 to 3"
    );
    spec.cpus = VcpuCount(1);
    lab.edit(1, spec, 1).unwrap();
}

#[test]
fn detaching_a_disk_frees_no_quota() {
    let mut lab = lab_with(disk_quota(1));
    let mut detached = lab.state.vm(vm(1)).unwrap().spec.clone();
    detached.disks.clear();
    let mut swapped = detached.clone();
    swapped.disks.push(DataDisk::new(name("other"), ByteCount::gib(1)));
    assert_eq!(code(lab.edit(1, swapped.clone(), 1)), RejectionCode::QuotaExceeded);
    lab.edit(1, detached, 1).unwrap();
    assert_eq!(code(lab.edit(1, swapped, 2)), RejectionCode::QuotaExceeded);
}

#[test]
fn volume_counts_once_while_reserved_reported_or_claimed() {
    let mut lab = lab_with(disk_quota(2));
    let reserve = |lab: &mut Fixture, n| {
        let reserved = Some((VolumeId::from_uuid(id(n)), ByteCount::gib(1)));
        let (host, description) = (host(1), String::new());
        in_shop(lab, HostCommand::RecordVolume { host, description, deleted: None, reserved })
    };
    reserve(&mut lab, 60).unwrap();
    reserve(&mut lab, 60).expect("a retry reserves nothing more");
    assert_eq!(code(reserve(&mut lab, 61)), RejectionCode::QuotaExceeded);
    lab.now += RESERVATION_TIMEOUT.0 / 1000;
    reserve(&mut lab, 61).expect("the first reservation has expired");
    report_volume(&mut lab, 61, "shop");
    assert!(lab.state.project("shop").unwrap().status.reservations.is_empty());
    assert_eq!(code(reserve(&mut lab, 62)), RejectionCode::QuotaExceeded);
    let mut db = shop_vm(2, "db");
    db.spec.disks[0].volume = Some(VolumeId::from_uuid(id(61)));
    in_shop(&mut lab, VmCommand::Create(db)).unwrap();
}

#[test]
fn growing_volume_attaches_only_at_its_new_size() {
    let mut lab = lab_with(disk_quota(4));
    report_volume(&mut lab, 60, "shop");
    let (volume, size) = (VolumeId::from_uuid(id(60)), ByteCount::gib(3));
    let (host, description, reserved) = (host(1), String::new(), Some((volume, size)));
    let grow = HostCommand::RecordVolume { host, description, deleted: None, reserved };
    in_shop(&mut lab, grow).unwrap();
    let mut db = shop_vm(2, "db");
    db.spec.disks[0].volume = Some(volume);
    let refusal = in_shop(&mut lab, VmCommand::Create(db.clone())).unwrap_err();
    assert!(refusal.message.contains("cannot shrink"), "{refusal:?}");
    db.spec.disks[0].size = size;
    in_shop(&mut lab, VmCommand::Create(db)).unwrap();
}

#[test]
fn detaching_a_volume_before_its_attachment_is_reported_frees_no_quota() {
    let mut lab = lab_with(disk_quota(4));
    report_volume(&mut lab, 60, "shop");
    let plain = lab.state.vm(vm(1)).unwrap().spec.clone();
    let (mut attached, volume) = (plain.clone(), Some(VolumeId::from_uuid(id(60))));
    attached.disks.push(DataDisk { volume, ..DataDisk::new(name("more"), ByteCount::gib(3)) });
    lab.edit(1, attached, 1).unwrap();
    lab.edit(1, plain, 2).unwrap();
    let create = VmCommand::Create(shop_vm(9, "db"));
    assert_eq!(code(in_shop(&mut lab, create)), RejectionCode::QuotaExceeded);
}

#[test]
fn disk_under_a_quota_cannot_become_an_unlisted_volume() {
    let mut lab = lab_with(disk_quota(1));
    for n in (1000..).take(VOLUMES_PER_HOST_MAX) {
        report_volume(&mut lab, n, "other");
    }
    let mut spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    spec.disks.clear();
    assert_eq!(code(lab.edit(1, spec.clone(), 1)), RejectionCode::Conflict);
    lab.apply(Command::update(shop(Quota::default()), None)).unwrap();
    lab.edit(1, spec, 1).unwrap();
}

#[test]
fn removed_vcpus_count_while_the_guest_has_them() {
    let mut lab = lab_with(Quota { vcpus: Some(3), ..Quota::default() });
    let mut spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    spec.cpus = VcpuCount(1);
    lab.edit(1, spec, 1).unwrap();
    let create = || VmCommand::Create(shop_vm(9, "db"));
    assert_eq!(code(in_shop(&mut lab, create())), RejectionCode::QuotaExceeded);
    lab.report(1, VmState::Stopped, "").unwrap();
    in_shop(&mut lab, create()).unwrap();
}

#[test]
fn reported_volume_recreates_its_missing_project_only_after_a_restore() {
    let mut lab = lab_with(Quota::default());
    report_volume(&mut lab, 59, "invented");
    assert!(lab.state.project("invented").is_none());
    let mut lab = crate::restore::restored(&lab.state);
    report_volume(&mut lab, 60, "lost");
    let project = lab.state.project("lost").unwrap().meta.id;
    assert_eq!(
        code(lab.apply(Command::delete::<ProjectSpec>(project, None))),
        RejectionCode::Conflict
    );
}

#[test]
fn vm_preempts_only_within_its_project() {
    let mut lab = lab_with(Quota::default());
    let mut victim = *shop_vm(1, "web").spec;
    victim.placement.preemptible = true;
    lab.edit(1, victim, 1).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let urgent = |mut new: NewVm| {
        (new.spec.cpus, new.spec.priority, new.spec.placement.preempt) = (VcpuCount(64), 9, true);
        VmCommand::Create(new)
    };
    lab.apply(urgent(fixture::new_vm(2, "foreign"))).unwrap();
    in_shop(&mut lab, urgent(shop_vm(3, "own"))).unwrap();
    let preempt = |n| VmCommand::Preempt { vm: vm(n), host: host(1), victims: vec![vm(1)] };
    assert_eq!(code(lab.apply(preempt(2))), RejectionCode::Conflict);
    lab.apply(preempt(3)).unwrap();
}

#[test]
fn snapshot_counts_with_the_disks_and_memory_of_its_vm() {
    let mut lab = lab_with(disk_quota(4));
    let take = |lab: &mut Fixture, n| lab.act(1, VmAction::TakeSnapshot(name(&format!("s{n}"))), n);
    take(&mut lab, 900).unwrap();
    assert_eq!(
        code(take(&mut lab, 901)),
        RejectionCode::QuotaExceeded,
        "the first is still running"
    );
}

#[test]
fn object_quota_covers_images_and_volumes() {
    let mut lab = lab_with(Quota { objects: Some(2), ..Quota::default() });
    report_volume(&mut lab, 80, "shop");
    let mut image = fixture::new_image();
    (image.name, image.operation) = (name("second"), operation(502));
    image.boot.image = ImageId(Digest([8; 32]));
    assert_eq!(code(in_shop(&mut lab, ImageCommand::Import(image))), RejectionCode::QuotaExceeded);
    assert_eq!(code(create_volume(&mut lab, 81)), RejectionCode::QuotaExceeded);
}

#[test]
fn small_volumes_of_one_project_leave_the_host_room_for_others() {
    let mut lab = lab_with(disk_quota(1_000));
    for n in 1..VOLUMES_PER_HOST_AND_PROJECT_MAX {
        report_volume(&mut lab, 1_000 + n as u128, "shop");
    }
    create_volume(&mut lab, 81).unwrap();
    assert_eq!(code(create_volume(&mut lab, 82)), RejectionCode::QuotaExceeded);
}

fn create_volume(lab: &mut Fixture, n: u128) -> ApplyResult {
    let reserved = Some((VolumeId::from_uuid(id(n)), ByteCount::mib(1)));
    let description = String::new();
    in_shop(lab, HostCommand::RecordVolume { host: host(1), description, deleted: None, reserved })
}

#[test]
fn encryption_policy_needs_hosts_and_pools_that_can_follow_it() {
    let mut lab = lab_with(Quota::default());
    let mut encrypted = shop(Quota::default());
    encrypted.spec.encrypt = true;
    assert_eq!(code(lab.apply(Command::update(encrypted.clone(), None))), RejectionCode::Conflict);
    let mut inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    inventory.encryption.pools.insert(None);
    lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
    lab.run_vm(9, "plain", 1);
    let before = lab.state.desired_set(host(1)).unwrap();
    lab.apply(Command::update(encrypted, None)).unwrap();
    let after = lab.state.desired_set(host(1)).unwrap();
    assert!(before.encryption.is_none() && after.generation > before.generation);
    assert_eq!(after.encryption.unwrap().vms, [vm(1)].into());

    lab.add_host(2, 64, 64);
    lab.add_shared_pool("nfs");
    let mut shared = shop_vm(3, "shared");
    shared.spec.disks[0].pool = Some(name("nfs"));
    for (new, refusing) in [(shop_vm(2, "db"), host(2)), (shared, host(1))] {
        let vm = new.id;
        in_shop(&mut lab, VmCommand::Create(new)).unwrap();
        let refusal = lab.apply(VmCommand::Place { vm, host: refusing }).unwrap_err();
        assert!(refusal.message.contains("must be encrypted"), "{refusal:?}");
    }
}
