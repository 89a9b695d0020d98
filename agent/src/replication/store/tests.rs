//! Tests of disk replicas: receiving, committing and removing them, and using them in a failover.

use novacron_hde::delta::BaseSignature;
use novacron_protocol::storage::replica::{DesiredReplica, ReplicaGap};
use novacron_protocol::vm::DataDisk;
use uuid::Uuid;

use super::*;
use crate::storage::images::ImageStore;
use crate::testing::{desired_vm, vm_files};

/// The host that runs the VM.
const HOST: ReplicaSource = ReplicaSource::Local(HostId::from_uuid(Uuid::from_u128(1)));
const DISKS: ReplicatedDisks =
    ReplicatedDisks { hashes: BTreeSet::new(), rollbacks: 0, local_restore: None, known_gap: None };
const WHOLE: (ReplicaVersion, DiskIds, Option<ReplicatedDisks>) = (
    ReplicaVersion { point: ObjectId::from_uuid(Uuid::from_u128(1)), parent: None },
    DiskIds(BTreeMap::new()),
    Some(DISKS),
);

/// A replica store fixture for a VM with two disks.
struct StoreFixture {
    dir: tempfile::TempDir,
    vm: DesiredVm,
    set: DesiredSet,
}

impl StoreFixture {
    fn new() -> Self {
        let mut vm = desired_vm(1);
        vm.spec.disks = ["a", "b"].map(disk).to_vec();
        let side = ReplicationSide::Receiver { from: None };
        let replicas = vec![DesiredReplica { vm: vm.id, side }];
        let set = DesiredSet { generation: Generation(1), replicas, ..DesiredSet::default() };
        Self { dir: tempfile::tempdir().unwrap(), vm, set }
    }

    fn files(&self) -> VmFiles {
        vm_files(self.dir.path())
    }

    /// Opens a new disk replica store on the fixture's existing files, which simulates an agent
    /// restart.
    fn store(&self) -> ReplicaStore {
        let store = ReplicaStore::open(self.files(), Clock::start());
        store.state.lock().wanted = BTreeMap::from([(self.vm.id, Some(HOST))]);
        store
    }

    fn timestamp(&self, store: &ReplicaStore) -> Option<Timestamp> {
        let stored = store.watch().borrow().get(&self.vm.id).cloned();
        stored.expect("the manifest was loaded").map(|it| it.at)
    }

    /// Simulates a failover, in which the replicated files become the VM's disks.
    fn promote(&self, store: &ReplicaStore) -> StorageResult<()> {
        let images = ImageStore::open(self.dir.path().join("images")).unwrap();
        store.promote(&self.vm, &images)
    }

    fn disk(&self, name: &str) -> PathBuf {
        self.dir.path().join("vms").join(self.vm.id.to_string()).join(format!("data-{name}.qcow2"))
    }

    /// Sends `content` as the disk `name`.
    fn send(&self, store: &ReplicaStore, name: &str, content: &str) -> StorageResult<()> {
        self.send_and(store, name, content, || {})
    }

    /// Replicates a disk called `name`, which holds `content`, to `store`. The callback `meanwhile`
    /// runs in mid-transfer, just before the store decodes the data.
    fn send_and(
        &self,
        store: &ReplicaStore,
        name: &str,
        content: &str,
        meanwhile: impl FnOnce(),
    ) -> StorageResult<()> {
        let file = self.dir.path().join("outgoing");
        fs::write(&file, content).unwrap();
        let (len, digest) = delta::measure(&file).unwrap();
        let signature = store.sign((HOST, self.vm.id), &role(name), false, len)?;
        let (bytes_tx, bytes_rx) = mpsc::channel(100);
        delta::encode(
            &file,
            BaseSignature::decode(&signature).unwrap(),
            || 1e8,
            |bytes| bytes_tx.try_send(bytes).map_err(io::Error::other),
        )
        .unwrap();
        drop(bytes_tx);
        meanwhile();
        store.write((HOST, self.vm.id), &role(name), false, (len, digest), bytes_rx)
    }
}

fn disk(name: &str) -> DataDisk {
    DataDisk::new(name.parse().unwrap(), ByteCount::mib(1))
}

fn role(name: &str) -> ReplicaFile {
    ReplicaFile { role: ReplicaFileRole::Data(name.parse().unwrap()), pool: None }
}

#[test]
fn replica_is_replaced_atomically_across_restarts() {
    let fixture = StoreFixture::new();
    let (vm, both) = (fixture.vm.id, [role("a"), role("b")]);
    let mut store = fixture.store();
    for (name, content) in [("a", "first"), ("b", "first")] {
        fixture.send(&store, name, content).unwrap();
    }
    assert_eq!(fixture.timestamp(&store), None, "the replica is not committed yet");
    store.publish(vm, Timestamp(1), &both, WHOLE).unwrap();
    fixture.send(&store, "a", "second").unwrap();
    // Restart the agent before the update of disk `a` is committed. The update must be discarded,
    // even though a later transfer commits an update of disk `b`.
    store = fixture.store();
    assert_eq!(fixture.timestamp(&store), Some(Timestamp(1)));
    store.begin(vm, &DISKS).unwrap();
    fixture.send(&store, "b", "third").unwrap();
    store.publish(vm, Timestamp(3), &both, WHOLE).unwrap();
    assert_eq!(fixture.timestamp(&store), Some(Timestamp(3)));
    assert!(
        store.publish(vm, Timestamp(4), &[role("c")], WHOLE).is_err(),
        "this disk was never sent"
    );
    let many: Vec<_> = (0..=REPLICA_FILES_MAX).map(|n| role(&format!("d{n}"))).collect();
    let refused = store.publish(vm, Timestamp(4), &many, WHOLE).unwrap_err().to_string();
    assert_eq!(refused, "invalid list of replica files");
    let left = fs::read_dir(&fixture.files().replica_dirs(vm)[0]).unwrap().count();
    assert_eq!(left, 3, "two files and a manifest");
    fixture.promote(&store).unwrap();
    let content = ["a", "b"].map(|name| fs::read_to_string(fixture.disk(name)).unwrap());
    assert_eq!(content, ["first", "third"]);
}

#[test]
fn replica_is_not_reported_until_mounted() {
    let fixture = StoreFixture::new();
    let (dir, away) = (fixture.dir.path().join("vms"), fixture.dir.path().join("away"));
    let store = || {
        let store = ReplicaStore::open(fixture.files(), Clock::start());
        store.state.lock().wanted = BTreeMap::from([(fixture.vm.id, Some(HOST))]);
        store.load_pending();
        store
    };
    let before = store();
    assert_eq!(fixture.timestamp(&before), None);
    fixture.send(&before, "a", "copied").unwrap();
    before.publish(fixture.vm.id, Timestamp(1), &[role("a")], WHOLE).unwrap();
    fs::rename(&dir, &away).unwrap();
    let after = store();
    assert_eq!(after.watch().borrow().len(), 0);
    assert!(matches!(after.begin(fixture.vm.id, &DISKS), Err(StorageError::Unavailable(_))));
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&away, &dir).unwrap();
    after.load_pending();
    assert_eq!(fixture.timestamp(&after), Some(Timestamp(1)));
}

#[test]
fn replica_with_missing_file_must_be_resent() {
    let fixture = StoreFixture::new();
    let (store, vm, both) = (fixture.store(), fixture.vm.id, [role("a"), role("b")]);
    for name in ["a", "b"] {
        fixture.send(&store, name, "copied").unwrap();
    }
    store.publish(vm, Timestamp(1), &both, WHOLE).unwrap();
    assert!(matches!(store.begin(vm, &DISKS), Ok(CallResponse::Replica { age: Some(_), .. })));
    fs::remove_file(fixture.files().replica_dirs(vm)[0].join(numbered(1, &role("b")))).unwrap();
    let refused = store.publish(vm, Timestamp(2), &both, WHOLE).unwrap_err().to_string();
    assert!(refused.ends_with("is missing"), "{refused}");
    assert!(matches!(
        store.begin(vm, &DISKS),
        Ok(CallResponse::Replica { age: None, point: None, .. })
    ));
    fixture.send(&store, "b", "copied").unwrap();
    store.publish(vm, Timestamp(3), &both, WHOLE).unwrap();
}

#[test]
fn replica_from_the_future_has_no_age() {
    let manifest = ReplicaManifest {
        at: Timestamp(1),
        received_at: Timestamp(5),
        point: WHOLE.0.point,
        files: Vec::new(),
        disk_ids: WHOLE.1,
        disks: None,
    };
    assert_eq!(manifest.age(Timestamp(4)), None);
    assert_eq!(manifest.age(Timestamp(7)), Some(Millis(2)));
}

#[test]
fn transfer_is_cancelled_when_source_host_is_lost() {
    let fixture = StoreFixture::new();
    let (store, vm) = (fixture.store(), fixture.vm.id);
    fixture.send(&store, "a", "copied").unwrap();
    store.publish(vm, Timestamp(1), &[role("a")], WHOLE).unwrap();
    let lose = || store.state.lock().wanted.clear();
    let written = fixture.send_and(&store, "a", "newer", lose).unwrap_err().to_string();
    let signed = store.sign((HOST, vm), &role("a"), false, ByteCount(6)).unwrap_err().to_string();
    for error in [written, signed] {
        assert!(error.ends_with("the transfer was cancelled"), "{error}");
    }
}

#[test]
fn replica_is_promoted_once() {
    let fixture = StoreFixture::new();
    let store = fixture.store();
    fixture.promote(&store).unwrap();
    assert_eq!(
        fixture.files().missing_disks(&fixture.vm).unwrap().len(),
        2,
        "the VM must not start with empty disks"
    );
    for name in ["a", "b"] {
        fixture.send(&store, name, "copied").unwrap();
    }
    store.publish(fixture.vm.id, Timestamp(1), &[role("a"), role("b")], WHOLE).unwrap();
    // Simulate a crash during failover, after the first replica file was moved into the VM's
    // directory.
    fs::create_dir_all(fixture.disk("a").parent().unwrap()).unwrap();
    let from = fixture.files().replica_dirs(fixture.vm.id)[0].join(numbered(1, &role("a")));
    fs::rename(from, fixture.disk("a")).unwrap();
    let store = fixture.store();
    assert_eq!(fixture.timestamp(&store), None, "a partly promoted replica is not reported");
    fixture.promote(&store).unwrap();
    assert_eq!(fs::read_to_string(fixture.disk("b")).unwrap(), "copied");
    fs::write(fixture.disk("b"), "written by its guest").unwrap();
    for store in [store, fixture.store()] {
        fixture.promote(&store).unwrap();
        assert_eq!(fs::read_to_string(fixture.disk("b")).unwrap(), "written by its guest");
    }
}

#[test]
fn promotion_never_overwrites_a_file() {
    let fixture = StoreFixture::new();
    let store = fixture.store();
    fixture.send(&store, "a", "copied").unwrap();
    store.publish(fixture.vm.id, Timestamp(1), &[role("a")], WHOLE).unwrap();
    fs::create_dir_all(fixture.disk("a").parent().unwrap()).unwrap();
    fs::write(fixture.disk("a"), "existing").unwrap();
    let refused = fixture.promote(&store).unwrap_err().to_string();
    assert!(refused.contains("a file already exists"), "{refused}");
    assert_eq!(fs::read_to_string(fixture.disk("a")).unwrap(), "existing");
}

#[test]
fn only_unneeded_replicas_are_removed() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _inside = runtime.enter();
    let mut fixture = StoreFixture::new();
    let store = fixture.store();
    fixture.send(&store, "a", "copied").unwrap();
    store.publish(fixture.vm.id, Timestamp(1), &[role("a")], WHOLE).unwrap();
    let has = |store: &ReplicaStore| {
        store.clear();
        // Wait for the background removal of replicas that `handle_desired` started.
        while !store.state.lock().busy.is_empty() {
            std::thread::yield_now();
        }
        store.watch().borrow().values().flatten().count()
    };
    store.handle_desired(&fixture.set);
    assert_eq!(has(&store), 1);
    store.handle_desired(&DesiredSet::default());
    assert_eq!(has(&store), 1, "a host without a desired set keeps its replicas");
    fixture.set.replicas.clear();
    fixture.vm.origin = DiskOrigin::Replica;
    fixture.set.vms = vec![fixture.vm.clone()];
    store.handle_desired(&fixture.set);
    assert_eq!(has(&store), 1, "the replica awaits promotion");
    fixture.set.vms.clear();
    store.handle_desired(&fixture.set);
    assert_eq!(has(&store), 0);
    assert!(fixture.files().replicated().is_empty());
}

/// Returns the content of the kept disks on the fixture's host.
fn kept_disks(fixture: &StoreFixture) -> Vec<String> {
    let entries = fs::read_dir(fixture.dir.path().join("vms/retained")).unwrap();
    let disks =
        entries.map(|it| it.unwrap().path()).filter(|it| it.extension().unwrap() == "qcow2");
    disks.map(|disk| fs::read_to_string(disk).unwrap()).collect()
}

/// Commits a replica in which each disk contains its own name.
fn store_both_disks(fixture: &StoreFixture) -> ReplicaStore {
    let store = fixture.store();
    for name in ["a", "b"] {
        fixture.send(&store, name, name).unwrap();
    }
    store.publish(fixture.vm.id, Timestamp(1), &[role("a"), role("b")], WHOLE).unwrap();
    store
}

#[test]
fn disks_that_are_newer_than_the_replica_are_missing_even_if_they_reuse_a_name() {
    let mut fixture = StoreFixture::new();
    let store = store_both_disks(&fixture);
    fixture.vm.spec.disks.push(disk("c"));
    fixture
        .vm
        .disk_ids
        .0
        .insert(disk("b").name, novacron_protocol::OperationId::from_uuid(uuid::Uuid::max()));
    fixture.promote(&store).unwrap();
    let missing = fixture.files().missing_disks(&fixture.vm).unwrap();
    assert_eq!(Vec::from_iter(missing.iter().map(|it| it.name_or_root().to_string())), ["b", "c"]);
    assert_eq!(kept_disks(&fixture), ["b"]);
}

#[test]
fn replica_from_before_a_local_restore_is_due_and_unusable_until_it_is_replaced() {
    let fixture = StoreFixture::new();
    let (store, vm) = (store_both_disks(&fixture), fixture.vm.id);
    let local_restore = Some(novacron_protocol::OperationId::from_uuid(Uuid::max()));
    let current = ReplicatedDisks { local_restore, ..DISKS };
    assert!(matches!(store.begin(vm, &current), Ok(CallResponse::Replica { age: None, .. })));
    let disks = || fixture.store().manifest(vm).unwrap().unwrap().disks.unwrap();
    assert_eq!(disks().gap_to(&DISKS), Some(ReplicaGap::Rollback));

    store.publish(vm, Timestamp(2), &[role("a")], (WHOLE.0, WHOLE.1, Some(current))).unwrap();
    assert!(disks().suits_standby(&DISKS));
}

#[test]
fn replica_of_release_0_2_is_promoted() {
    let fixture = StoreFixture::new();
    let new = store_both_disks(&fixture).manifest(fixture.vm.id).unwrap().unwrap();
    let old = record::encode(1, &(new.at, new.received_at, new.point, new.files)).unwrap();
    fs::write(fixture.files().replica_dirs(fixture.vm.id)[0].join(MANIFEST), old).unwrap();
    fixture.promote(&fixture.store()).unwrap();
    assert_eq!(fs::read_to_string(fixture.disk("b")).unwrap(), "b");
}

#[test]
fn promotion_keeps_a_detached_disk() {
    let mut fixture = StoreFixture::new();
    let store = store_both_disks(&fixture);
    fixture.vm.spec.disks.pop();
    fixture.promote(&store).unwrap();
    assert_eq!(kept_disks(&fixture), ["b"]);
}

#[test]
fn retained_replica_is_reported_until_its_last_disk_is_in_the_trash() {
    let fixture = StoreFixture::new();
    let vm = fixture.vm.id;
    store_both_disks(&fixture);
    // Simulate a crash after the first disk was moved out of the replica.
    fs::remove_file(fixture.files().replica_dirs(vm)[0].join(numbered(1, &role("a")))).unwrap();
    let store = fixture.store();
    store.state.lock().retaining.insert(vm, None);
    assert_eq!(store.state.lock().timestamps()[&vm].as_ref().map(|it| it.at), Some(Timestamp(1)));
    store.retain_pending();
    assert_eq!(kept_disks(&fixture), ["b"]);
    assert_eq!(fixture.timestamp(&store), None);
}

#[test]
fn committed_patches_reach_all_disks_before_a_failover() {
    let fixture = StoreFixture::new();
    let (store, vm, both) = (fixture.store(), fixture.vm.id, [role("a"), role("b")]);
    let dir = fixture.files().replica_dir(vm, None).unwrap();
    make_dir(&dir).unwrap();
    let qemu_io = |command: &str, path: &Path| {
        let output = std::process::Command::new("qemu-io").args(["-c", command]).arg(path).output();
        assert!(output.unwrap().status.success(), "{command}");
    };
    let receive = |is_patch, write: &str| {
        for file in &both {
            let path = dir.join(format!("{NEW}.{}", sent_name(file, is_patch)));
            qemu_img::create_temporary(&path, 1 << 20).unwrap();
            qemu_io(write, &path);
        }
    };
    receive(false, "write -P 1 0 128k");
    store.publish(vm, Timestamp(1), &both, WHOLE).unwrap();
    receive(true, "write -P 2 0 64k");
    let point = ObjectId::from_uuid(Uuid::from_u128(2));
    let publish = |parent| {
        store.publish(vm, Timestamp(2), &both, (ReplicaVersion { point, parent }, WHOLE.1, WHOLE.2))
    };
    let refused = publish(Some(ObjectId::from_uuid(Uuid::nil()))).unwrap_err().to_string();
    assert!(refused.contains("another version"), "{refused}");
    // A lock on the second disk interrupts the update after the first one.
    let lock = crate::disk::nbd::QemuNbd::read_only(&dir.join(numbered(1, &both[1])).into(), None)
        .unwrap();
    publish(Some(WHOLE.0.point)).unwrap_err();
    let store = fixture.store();
    assert!(matches!(store.begin(vm, &DISKS), Ok(CallResponse::Replica { point: None, .. })));
    fixture.promote(&store).expect_err("the disks are from different times");
    drop(lock);
    fixture.promote(&store).unwrap();
    for name in ["a", "b"] {
        qemu_io("read -P 2 0 64k", &fixture.disk(name));
        qemu_io("read -P 1 64k 64k", &fixture.disk(name));
    }
}

#[test]
fn peer_may_send_only_its_assigned_disks_and_no_reference_to_a_host_file() {
    let fixture = StoreFixture::new();
    let (vm, store) = (fixture.vm.id, ReplicaStore::open(fixture.files(), Clock::start()));
    let [cluster, other] = [1, 2].map(|n| ClusterId::from_uuid(Uuid::from_u128(n)));
    let host = HostId::from_uuid(Uuid::from_u128(1));
    let disks = vec![(role("a"), ByteCount::mib(1))];
    let side = ReplicationSide::PeerReceiver { cluster, from: Some(host), disks };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let _context = runtime.enter();
    store.handle_desired(&DesiredSet {
        replicas: vec![DesiredReplica { vm, side }],
        ..fixture.set.clone()
    });
    let source = ReplicaSource::Peer(cluster, host);
    assert!(store.expects(source, vm) && !store.expects(source, desired_vm(2).id));
    assert!(!store.expects(HOST, vm) && !store.expects(ReplicaSource::Peer(other, host), vm));

    let request = |file, len| CallRequest::ReplicaBase { vm, file, is_patch: false, len };
    let len = ByteCount::mib(1);
    let mut elsewhere = request(ReplicaFile { pool: "fast".parse().ok(), ..role("a") }, len);
    store.confine(vm, &mut elsewhere).unwrap();
    assert_eq!(elsewhere, request(role("a"), len));
    assert!(store.confine(vm, &mut request(role("b"), len)).is_err());
    assert!(store.confine(vm, &mut request(role("a"), ByteCount::gib(1))).is_err());

    let path = fixture.dir.path().join("sent");
    let check = |options: &str, size: &str| {
        let mut create = std::process::Command::new("qemu-img");
        create
            .current_dir(fixture.dir.path())
            .args(["create", "-q", "-u", "-f", "qcow2", "-o", options]);
        assert!(create.arg(&path).arg(size).status().unwrap().success());
        store.check_received((source, vm), &role("a").role, &path).map_err(|it| it.to_string())
    };
    assert_eq!(check("compat=1.1", "1M"), Ok(()));
    assert!(check("compat=1.1", "2M").unwrap_err().contains("larger than its reservation"));
    assert!(check("backing_file=base,backing_fmt=raw", "1M").unwrap_err().contains("backing file"));
    assert!(check("data_file=data", "1M").unwrap_err().contains("external data file"));
}
