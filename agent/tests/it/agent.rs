//! Runs an agent on its own thread for tests.

use std::path::Path;
use std::thread::JoinHandle;

use novacron_agent::config::Config;
use novacron_agent::control::join::{JoinMode, JoinedHost, join};
use novacron_agent::runtime::{self, RunError};
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageFile};
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::vm::{DiskOrigin, DiskRetention, StopMode, TargetState, VmSpec};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::join_token::JoinToken;
use novacron_protocol::{ByteCount, Digest, Generation, ImageId, VcpuCount};
use tokio::sync::oneshot;

use crate::member::{HOST, Member};

/// A running agent.
pub(crate) struct Running {
    stop_tx: oneshot::Sender<()>,
    thread: JoinHandle<Result<(), RunError>>,
}

impl Running {
    pub(crate) fn start(config: Config) -> Self {
        let (stop_tx, stop_rx) = oneshot::channel();
        let thread = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let stop = async { drop(stop_rx.await) };
            runtime.unwrap().block_on(Box::pin(runtime::run(config, stop)))
        });
        Self { stop_tx, thread }
    }

    pub(crate) fn stop(self) {
        self.stop_tx.send(()).unwrap();
        self.thread.join().unwrap().unwrap();
    }
}

pub(crate) fn config(dir: &Path, hypervisor: &str) -> Config {
    let path = dir.join("agent.toml");
    let text = format!(
        "data_dir = '{}'\nname = 'h1'\nhypervisor = '{hypervisor}'\n\
         metrics_interval_ms = 100\nheartbeat_interval_ms = 100\nlabels = {{ rack = 'r1' }}\n",
        dir.join("data").display()
    );
    std::fs::write(&path, text).unwrap();
    Config::load(&path, []).unwrap()
}

/// Joins the test cluster and returns the host's identity.
pub(crate) async fn enrol(config: &Config, member: &Member) -> JoinedHost {
    let token: JoinToken = member.token();
    let (joined, ()) =
        tokio::join!(join(config, &token, JoinMode::First), member.accept_join(HOST));
    joined.unwrap()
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
        id: format!("00000000-0000-4000-8000-{id:012x}").parse().unwrap(),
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
