//! Tests of the VM file layout, using real directories.

use super::*;
use crate::testing::{desired_vm, vm_files, with_local_pools, with_shared_pool};
use novacron_protocol::Digest;
use std::os::unix::fs::MetadataExt as _;

#[test]
fn a_console_tail_is_the_newest_part_and_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let vms = vm_files(dir.path());
    let vm = desired_vm(1);
    assert!(vms.console_tail(vm.id, 10).is_err(), "there is none");
    vms.add_bases(&vm).unwrap();
    let mut content = vec![b'x'; CONSOLE_TAIL_BYTES_MAX + 10];
    content.extend(b"login:");
    fs::write(vms.of(vm.id).join(CONSOLE), content).unwrap();
    assert_eq!(vms.console_tail(vm.id, 6).unwrap(), b"login:");
    let all = vms.console_tail(vm.id, u32::MAX).unwrap();
    assert_eq!(all.len(), CONSOLE_TAIL_BYTES_MAX);
    assert!(all.ends_with(b"login:"));

    fs::write(vms.of(vm.id).join(CONSOLE), b"here").unwrap();
    vms.save_console_history(vm.id, b"there and ").unwrap();
    assert_eq!(vms.console_tail(vm.id, u32::MAX).unwrap(), b"there and here");
    assert_eq!(vms.console_tail(vm.id, 8).unwrap(), b"and here");
}

#[test]
fn flushed_disk_leaves_the_page_cache() {
    // Use `/var/tmp` because `/tmp` may be a tmpfs. Files on a tmpfs cannot be dropped from the
    // page cache.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let (vms, vm) = (vm_files(dir.path()), desired_vm(1));
    vms.add_bases(&vm).unwrap();
    let (disk, content) = (vms.of(vm.id).join(DISK), vec![7; 16 << 20]);
    fs::write(&disk, &content).unwrap();
    vms.write_out_disks(vm.id).unwrap();
    let fincore = std::process::Command::new("fincore").args(["-nbo", "RES"]).arg(&disk).output();
    let output = String::from_utf8(fincore.expect("`make setup` installs it").stdout).unwrap();
    let cached_bytes: usize = output.trim().parse().unwrap();
    // The kernel may not evict pages that are in use, so allow some to remain in the page cache.
    assert!(cached_bytes < content.len() / 2, "{cached_bytes} bytes are cached");
    assert!(fs::read(&disk).unwrap() == content);
}

#[test]
fn disk_of_a_stopped_vm_keeps_its_new_size_when_detached() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
    let mib = novacron_protocol::ByteCount::mib;
    vm.spec.disks = vec![DataDisk::new("data".parse().unwrap(), mib(1))];
    vms.make_on(&vm, None).unwrap();
    vm.spec.disks[0].size = mib(2);
    vms.grow_closed_disks(&vm).unwrap();
    vm.spec.disks.clear();
    vms.release_detached(&vm).unwrap();
    assert_eq!(vms.volumes().watch().borrow()[0].size, mib(2));
}

#[test]
fn a_disk_that_was_detached_outlives_its_vm_and_goes_to_another() {
    let dir = tempfile::tempdir().unwrap();
    let vms = vm_files(dir.path());
    let volumes = vms.volumes().watch();
    let names = || {
        let names = volumes.borrow().iter().map(|it| it.name.to_string()).collect::<Vec<_>>();
        names.join(" ")
    };
    let disk = |name: &str, volume| DataDisk {
        volume,
        ..DataDisk::new(name.parse().unwrap(), novacron_protocol::ByteCount::mib(1))
    };
    let (mut one, mut two) = (desired_vm(1), desired_vm(2));
    one.spec.disks = vec![disk("data", None), disk("logs", None)];
    vms.make_on(&one, None).unwrap();
    one.spec.disks.remove(0);
    vms.release_detached(&one).unwrap();
    assert_eq!(names(), "vm1-data");

    let id = volumes.borrow()[0].id;
    two.spec.disks = vec![disk("old", Some(id)), disk("new", None)];
    vms.make_on(&two, None).unwrap();
    assert_eq!(names(), "");
    vms.make_on(&two, None).expect("it has its disks");
    two.retention = DiskRetention::Volumes;
    vms.release_retained(&two).unwrap();
    vms.remove(two.id).unwrap();
    assert_eq!(names(), "vm2-old", "its new disk went with it");
    let late = vms.make_on(&two, None).unwrap_err().to_string();
    assert_eq!(late, format!("there is no volume {id} on this host"));
    two.migration_role = novacron_protocol::migration::MigrationRole::Destination {
        attempt: 1,
        from: novacron_protocol::HostId::from_uuid(two.id.as_uuid()),
    };
    vms.make_on(&two, None).expect("the disk comes from another host");

    one.retention = DiskRetention::DetachedOnly;
    vms.release_retained(&one).unwrap();
    assert_eq!(names(), "vm2-old", "the source's disk does not become a volume after a migration");
    one.retention = DiskRetention::All;
    one.trash = Some(novacron_protocol::ObjectId::from_uuid(uuid::Uuid::now_v7()));
    vms.release_retained(&one).unwrap();
    assert_eq!(names(), "vm2-old vm1-logs");
}

#[test]
fn adopted_disk_is_never_moved_or_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let vms = with_local_pools(dir.path(), &["fast"]);
    let images = ImageStore::open(dir.path().join("images")).unwrap();
    let volumes = vms.volumes().watch();
    let file = dir.path().join("theirs.qcow2");
    fs::write(&file, "guest data").unwrap();
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let name: Name = "vda".parse().unwrap();
    let mut vm = desired_vm(1);
    let qcow2 = |path: &Path| novacron_protocol::vm::unmanaged::UnmanagedDisk {
        device: name.to_string(),
        file: text(path),
        format: "qcow2".to_owned(),
    };
    let own = qcow2(&dir.path().join("fast/x/data-a.qcow2"));
    assert!(vms.link_disks(vm.id, &[(name.clone(), own)]).is_err(), "another VM's");
    let earlier = ("old".parse().unwrap(), qcow2(Path::new("/nowhere")));
    vms.link_disks(vm.id, &[earlier]).unwrap();
    vms.link_disks(vm.id, &[(name.clone(), qcow2(&file))]).unwrap();
    let link = vms.of(vm.id).join("data-vda.qcow2");
    let made = || fs::symlink_metadata(&link).unwrap().ino();
    let first = made();
    // The test detects a recreated symlink by its inode number. Add a hard link so that the old
    // number cannot be reused.
    fs::hard_link(&link, dir.path().join("first")).unwrap();
    vms.link_disks(vm.id, &[(name.clone(), qcow2(&file))]).unwrap();
    assert_eq!(made(), first, "a correct link must not be recreated");
    vms.save_definition(vm.id, "<domain/>").unwrap();
    vm.spec.disks = vec![DataDisk {
        volume: Some(novacron_protocol::VolumeId::from_uuid(vm.id.as_uuid())),
        ..DataDisk::new(name, novacron_protocol::ByteCount::mib(1))
    }];
    assert_eq!(vms.domain_disks(&vm, &images).unwrap(), {
        let disk = &vm.spec.disks[0];
        let (name, size) = (Some(disk.name.clone()), Some(disk.size));
        [DomainDisk { name, size, is_linked: true, ..DomainDisk::writable(file.clone().into()) }]
    });
    let other = DesiredVm { spec: desired_vm(1).spec, ..vm.clone() };
    assert_eq!(vms.domain_spec(&other, &images).unwrap().detaching, [file.clone().into()]);
    let link = vms.of(vm.id).join("data-vda.qcow2");
    assert_eq!(vms.linked_disk_paths(&vm).unwrap(), [(text(&file), text(&link))]);

    let away = dir.path().join("away");
    fs::rename(&file, &away).unwrap();
    let missing = vms.make_new_disks(&vm).unwrap_err();
    assert!(matches!(&missing, StorageError::Unavailable(_)), "{missing:?}");
    assert!(!file.exists(), "an empty disk took its place");
    fs::rename(&away, &file).unwrap();

    // Replace the disk with a bare qcow2 header, so that `qemu-img resize` fails.
    let mut header = vec![0; 104];
    header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    fs::write(&file, &header).unwrap();
    let small = vms.make_data_disk(&vm, &vm.spec.disks[0]).unwrap_err().to_string();
    assert!(small.contains("resize it manually: qemu-img resize -f qcow2 /"), "{small}");
    fs::write(&file, "guest data").unwrap();

    vm.retention = DiskRetention::Volumes;
    vms.release_retained(&vm).unwrap();
    vms.remove(vm.id).unwrap();
    let definition = dir.path().join("vms/adopted").join(format!("{}.xml", vm.id));
    assert_eq!(fs::read(definition).unwrap(), b"<domain/>");
    let id = volumes.borrow()[0].id;
    assert_eq!(volumes.borrow()[0].name.as_str(), "vm1-vda");
    let delete = novacron_protocol::storage::volume::VolumeRequest::Delete { id };
    vms.volumes().apply_request(&delete).unwrap();
    assert!(volumes.borrow().is_empty());
    assert_eq!(fs::read(&file).unwrap(), b"guest data");
}

#[test]
fn pools_are_searched_without_a_record_and_forgotten_when_empty() {
    let dir = tempfile::tempdir().unwrap();
    let vms = with_local_pools(dir.path(), &["fast", "slow"]);
    let vm = desired_vm(1);
    let there = dir.path().join("fast").join(vm.id.to_string());
    for dir in [&vms.of(vm.id), &there] {
        make_dir(dir).unwrap();
    }
    fs::write(there.join("data-logs.qcow2"), "guest data").unwrap();
    assert_eq!(vms.pools_of(vm.id).unwrap().len(), 2);
    vms.release_detached(&vm).unwrap();
    assert_eq!(vms.volumes().watch().borrow()[0].name.as_str(), "vm1-logs");
    assert_eq!(vms.pools_of(vm.id).unwrap().len(), 0);
    assert!(!there.exists());
}

#[test]
fn disk_outside_the_spec_survives_vm_removal() {
    let dir = tempfile::tempdir().unwrap();
    let vms = vm_files(dir.path());
    let volumes = vms.volumes().watch();
    let mut vm = desired_vm(1);
    vms.add_bases(&vm).unwrap();
    for name in ["data", "logs"] {
        fs::write(vms.of(vm.id).join(format!("data-{name}.qcow2")), name).unwrap();
    }
    vm.spec.disks =
        vec![DataDisk::new("data".parse().unwrap(), novacron_protocol::ByteCount::mib(1))];
    vm.retention = DiskRetention::DetachedOnly;
    vms.mark_copying(vm.id, desired_vm(2).id).unwrap();
    vms.release_retained(&vm).unwrap();
    assert!(volumes.borrow().is_empty(), "a partial clone does not become a volume");
    vms.mark_copied(vm.id).unwrap();
    vms.release_retained(&vm).unwrap();
    vms.remove(vm.id).unwrap();
    let kept: Vec<_> = volumes.borrow().iter().map(|it| it.name.to_string()).collect();
    assert_eq!(kept, ["vm1-logs"]);
}

#[test]
fn backing_files_are_recorded_until_vm_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let vms = vm_files(dir.path());
    let mut vm = desired_vm(1);
    vms.add_bases(&vm).unwrap();
    let old = vm.boot.as_ref().unwrap().files[0].digest;
    vm.boot.as_mut().unwrap().files[0].digest = Digest::of(b"newer kernel");
    vms.add_bases(&vm).unwrap();
    assert_eq!(vms.bases().unwrap(), [old, Digest::of(b"newer kernel")]);
    vms.remove(vm.id).unwrap();
    vms.remove(vm.id).expect("remove is idempotent");
    assert_eq!(vms.bases().unwrap(), []);
}

#[test]
fn windows_gets_its_cloud_init_seed_in_a_free_cd_drive() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
    let images = ImageStore::open(dir.path().join("images")).unwrap();
    vm.spec.os = OsProfile::Windows;
    assert_eq!(vms.domain_spec(&vm, &images).unwrap().cdroms, []);
    vm.spec.cloud_init.user_data = Some("#ps1".to_owned());
    vm.spec.cdroms = vec![CdDrive { image: None, slot: Some(5) }];
    let domain = vms.domain_spec(&vm, &images).unwrap();
    assert_eq!(domain.cdroms[1], DomainCd { path: Some(vms.of(vm.id).join(SEED)), slot: 4 });
    assert_eq!(domain.disks, []);
}

#[test]
fn disk_of_a_vm_that_ran_here_is_not_partial() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, vm) = (vm_files(dir.path()), desired_vm(1));
    vms.add_bases(&vm).unwrap();
    vms.mark_arriving(vm.id).unwrap();
    for (file, partial) in [(DISK, 1), ("definition", 0)] {
        fs::write(vms.of(vm.id).join(file), "").unwrap();
        assert_eq!(vms.partial_disks(&vm).len(), partial);
    }
}

#[test]
fn lost_root_disk_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
    vm.spec.replicate = Some("5m".parse().unwrap());
    let image = ImageFile { role: FileRole::RawDisk, ..vm.boot.clone().unwrap().files.remove(0) };
    let base = dir.path().join("base");
    fs::write(&base, [0; 512]).unwrap();
    let make = |vm: &DesiredVm| vms.make_on(vm, Some((image.clone(), base.clone())));
    make(&vm).unwrap();
    fs::write(vms.of(vm.id).join("definition"), "").unwrap();
    make(&vm).unwrap();
    fs::remove_file(vms.of(vm.id).join(DISK)).unwrap();
    assert!(make(&vm).unwrap_err().to_string().contains("novacron vm recover"));
    vm.spec.replicate = None;
    assert!(make(&vm).unwrap_err().to_string().contains("disk root is missing"));
}

#[test]
fn reinstalled_host_does_not_recreate_the_root_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
    let image = ImageFile { role: FileRole::RawDisk, ..vm.boot.clone().unwrap().files.remove(0) };
    let base = dir.path().join("base");
    fs::write(&base, [0; 512]).unwrap();
    vm.disks_created = true;
    let made = vms.make_on(&vm, Some((image, base)));
    assert!(made.unwrap_err().to_string().contains("disk root is missing"));
    assert!(!vms.of(vm.id).join(DISK).exists());
}

#[test]
fn reinstalled_host_does_not_recreate_data_disks() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
    vm.spec
        .disks
        .push(DataDisk::new("data".parse().unwrap(), novacron_protocol::ByteCount::mib(1)));
    // Replication may look for the disks before the agent learns that they once existed.
    assert!(vms.outgoing(&vm, &ImageStore::open(dir.path().join("images")).unwrap()).is_err());
    vm.disks_created = true;
    for _ in 0..2 {
        assert!(vms.make_new_disks(&vm).unwrap_err().to_string().contains("disk data is missing"));
    }
}

#[test]
fn lost_data_disk_is_not_recreated_until_it_was_detached() {
    let dir = tempfile::tempdir().unwrap();
    let (vms, mut vm) = (vm_files(dir.path()), desired_vm(1));
    let data = DataDisk::new("data".parse().unwrap(), novacron_protocol::ByteCount::mib(1));
    let path = vms.of(vm.id).join(data_disk_file(&data.name));
    vm.spec.disks.push(data);
    vms.make_new_disks(&vm).unwrap();
    fs::remove_file(&path).unwrap();
    vms.release_detached(&vm).unwrap();
    for made in [vms.make_new_disks(&vm), vms.make_on(&vm, None)] {
        assert!(made.unwrap_err().to_string().contains("disk data is missing"));
    }
    vms.release_detached(&desired_vm(1)).unwrap();
    vms.make_new_disks(&vm).unwrap();
    assert!(path.exists());
}

#[test]
fn shared_disks_survive_every_host_and_go_only_with_the_deleted_vm() {
    use novacron_protocol::ByteCount;
    use novacron_protocol::storage::pool::DiskRemoval;

    let dir = tempfile::tempdir().unwrap();
    let ((manager, host), mount) = (with_shared_pool(dir.path(), "nas"), dir.path().join("nas"));
    let [name, logs, data] = ["nas", "logs", "data"].map(|name| name.parse::<Name>().unwrap());
    let mut vm = desired_vm(1);
    let disk = |it| DataDisk { pool: Some(name.clone()), ..DataDisk::new(it, ByteCount::mib(1)) };
    vm.spec.disks = vec![disk(logs.clone()), disk(data)];
    let folder = mount.join(vm.id.to_string());
    for retention in [DiskRetention::DetachedOnly, DiskRetention::Volumes, DiskRetention::All] {
        vm.retention = retention;
        host.make_new_disks(&vm).unwrap();
        host.mark_arriving(vm.id).unwrap();
        assert!(host.partial_disks(&vm).is_empty());
        host.release_retained(&vm).unwrap();
        host.remove(vm.id).unwrap();
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 2, "{retention:?}");
    }

    let deleted_disks = vec![logs];
    let removal = DiskRemoval {
        trash: None,
        vm: vm.id,
        epoch: vm.epoch,
        name: vm.name,
        project: None,
        deletes_root: true,
        deleted_disks,
    };
    for _ in 0..2 {
        manager.remove_shared(&name, &removal).unwrap();
    }
    let volumes = manager.volumes().watch().borrow().clone();
    assert_eq!((volumes.len(), volumes[0].name.as_str(), folder.exists()), (1, "vm1-data", false));
    assert_eq!(host.volumes().locate(volumes[0].id).unwrap().0, volumes[0]);
    assert_eq!(host.volumes().scan(Some(&name)), Ok(false));
    assert!(host.volumes().watch().borrow().is_empty(), "only the manager reports all volumes");
}

#[test]
fn epoch_is_kept_as_long_as_the_files_of_the_vm() {
    use novacron_protocol::wire::site::{FailoverDisks, FailoverPlan};

    let dir = tempfile::tempdir().unwrap();
    let vms = vm_files(dir.path());
    let plan = FailoverPlan {
        partner: novacron_protocol::HostId::from_uuid(uuid::Uuid::nil()),
        disks: FailoverDisks::Replica,
        is_armed: true,
        released_at: Default::default(),
    };
    let vm = DesiredVm { epoch: 7, failover: Some(plan.into()), ..desired_vm(1) };
    vms.add_bases(&vm).unwrap();
    assert!(vms.resident_epochs().unwrap().is_empty(), "the VM has not been defined");
    vms.record_epoch(&vm).unwrap();
    assert_eq!(Vec::from_iter(vms.resident_epochs().unwrap()), [(vm.id, 7)]);
    vms.remove(vm.id).unwrap();
    assert!(vms.resident_epochs().unwrap().is_empty());
}
