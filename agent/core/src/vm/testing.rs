//! Builds `DesiredVm` values for tests.

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageFile};
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::vm::{DiskOrigin, DiskRetention, StopMode, TargetState, VmSpec};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Digest, Generation, ImageId, VcpuCount, VmId};

pub(crate) fn vm_id(id: u128) -> VmId {
    format!("{:08x}-0000-4000-8000-{:012x}", id >> 48, id & 0xffff_ffff_ffff).parse().unwrap()
}

pub(crate) fn desired_vm(id: u128) -> DesiredVm {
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
        spec: VmSpec {
            stop_timeout: "10s".parse().unwrap(),
            ..VmSpec::new(VcpuCount(1), ByteCount::mib(64), image)
        },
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
