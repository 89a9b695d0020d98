//! Test fixtures that build a VM's desired state and a host's VM storage.

use std::path::Path;

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageFile};
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::storage::pool::{DesiredPool, PoolBackend};
use novacron_protocol::vm::{DiskOrigin, DiskRetention, StopMode, TargetState, VmSpec};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Digest, Generation, ImageId, ObjectId, VcpuCount};

pub(crate) use crate::hypervisor::testing::vm_id;
use crate::storage::layout::VmFiles;

/// Opens VM storage in `dir`, without pools.
pub(crate) fn vm_files(dir: &Path) -> VmFiles {
    VmFiles::open(dir, dir.join("vms")).unwrap().with_swtpm_dir(&dir.join("swtpm"))
}

/// Opens VM storage in `dir`, with a local pool in the subdirectory of each name.
pub(crate) fn with_local_pools(dir: &Path, names: &[&str]) -> VmFiles {
    let pool = |name: &&str| {
        let backend = PoolBackend::LocalDirectory { path: (*name).to_owned() };
        DesiredPool::new(ObjectId::from_uuid(uuid::Uuid::new_v4()), name.parse().unwrap(), backend)
    };
    let files = vm_files(dir);
    files.dirs().configure(&names.iter().map(pool).collect::<Vec<_>>());
    files.volumes().rescan();
    files
}

/// Opens the VM storage of the manager and of another host of a shared pool, which is in the
/// subdirectory `name` of `dir`.
pub(crate) fn with_shared_pool(dir: &Path, name: &str) -> (VmFiles, VmFiles) {
    let [manager, host] = ["manager", "host"].map(|own| vm_files(&dir.join(own)));
    let mount = dir.join(name);
    std::fs::create_dir_all(mount.join(".novacron")).unwrap();
    let backend = PoolBackend::SharedDirectory { path: mount.display().to_string() };
    let id = ObjectId::from_uuid(uuid::Uuid::nil());
    let mut pool = DesiredPool::new(id, name.parse().unwrap(), backend);
    for _ in 0..2 {
        manager.dirs().configure(&[DesiredPool { is_manager: true, ..pool.clone() }]);
        pool.token = manager.dirs().check(&pool.name).unwrap().0;
    }
    host.dirs().configure(&[pool]);
    (manager, host)
}

pub(crate) fn desired_vm(id: u64) -> DesiredVm {
    let image = ImageId(Digest::of(b"manifest"));
    let file = ImageFile {
        role: FileRole::Kernel,
        digest: Digest::of(b"kernel"),
        size: ByteCount(6),
        virtual_size: ByteCount(0),
    };
    DesiredVm {
        id: vm_id(id),
        name: format!("vm{id}").parse().unwrap(),
        project: None,
        domain_name: None,
        dedicated: None,
        preempted: false,
        disks_created: false,
        disk_ids: DiskIds::default(),
        rollbacks: 0,
        epoch: 0,
        disk_move: None,
        next_image: None,
        rebuild: None,
        import: None,
        restore: None,
        pin: None,
        revision: Generation(1),
        target: TargetState::Running,
        stop_mode: StopMode::Graceful,
        restarts: 0,
        spec: VmSpec::new(VcpuCount(1), ByteCount::mib(64), image),
        boot: Some(ImageBoot { image, files: vec![file], cmdline: String::new() }),
        media: Vec::new(),
        migration_role: MigrationRole::Resident,
        action: None,
        origin: DiskOrigin::Image,
        retention: DiskRetention::DetachedOnly,
        trash: None,
        ports: Vec::new(),
        migrates_to_replica: false,
        cluster_move: None,
        claim: None,
        failover: None,
    }
}
