//! Tests of storage pools whose file system hangs, like NFS with an unreachable server.

use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use novacron_agent::disk::StorageError;
use novacron_agent::storage::images::ImageStore;
use novacron_agent::storage::layout::VmFiles;
use novacron_protocol::storage::pool::{DesiredPool, PoolBackend, PoolHealth};
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{Generation, Name, ObjectId};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::agent::{Running, config, desired_vm, enrol};
use crate::member::Member;

/// A FUSE mount without a server; every access blocks until it is unmounted.
struct Hung {
    dir: PathBuf,
    _server: File,
}

impl Hung {
    /// Mounts a hung file system on `dir`.
    fn mount(dir: &Path) -> Self {
        std::fs::create_dir(dir).unwrap();
        let mounted = File::options().read(true).write(true).open("/dev/fuse").and_then(|server| {
            let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
            let options = CString::new(options)?;
            mount("hung", dir, "fuse", MountFlags::empty(), options.as_c_str())?;
            Ok(server)
        });
        Self { dir: dir.to_owned(), _server: mounted.expect("mount FUSE") }
    }
}

impl Drop for Hung {
    fn drop(&mut self) {
        let _ = unmount(&self.dir, UnmountFlags::FORCE | UnmountFlags::DETACH);
    }
}

fn pool() -> Name {
    "nfs".parse().unwrap()
}

fn pools(dir: &Path) -> Vec<DesiredPool> {
    let backend = PoolBackend::LocalDirectory { path: dir.display().to_string() };
    vec![DesiredPool::new(ObjectId::from_uuid(uuid::Uuid::nil()), pool(), backend)]
}

#[tokio::test]
async fn hung_pool_is_withheld_until_it_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let nfs = dir.path().join("nfs");
    let hung = Hung::mount(&nfs);
    let member = Member::start();
    let config = config(dir.path(), "sim://");
    enrol(&config, &member).await;
    let running = Running::start(config);
    let agent = member.accept(1).await;
    let is_reported = |health| {
        move |message| {
            let FromAgent::Inventory(inventory) = message else { return None };
            let has_capacity = inventory.pools.contains_key(&pool());
            let is_expected = inventory.pool_reports.first()?.health == health;
            (is_expected && has_capacity == (health == PoolHealth::Ready)).then_some(())
        }
    };
    let set = DesiredSet { generation: Generation(1), pools: pools(&nfs), ..DesiredSet::default() };
    agent.desire_set(set.clone()).await;
    agent.receive(is_reported(PoolHealth::Unavailable)).await;
    agent
        .desire_set(DesiredSet { generation: Generation(2), vms: vec![desired_vm(1)], ..set })
        .await;
    agent.report(2, |vm| vm.state == VmState::Running).await;
    drop(hung);
    agent.receive(is_reported(PoolHealth::Ready)).await;
    running.stop();
}

#[tokio::test]
async fn only_vms_with_disks_in_a_pool_that_hangs_wait_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let nfs = dir.path().join("nfs");
    let open = || {
        let vms = VmFiles::open(dir.path(), dir.path().join("vms")).unwrap();
        vms.dirs().configure(&pools(&nfs));
        vms
    };
    let images = ImageStore::open(dir.path().join("images")).unwrap();
    let (local, mut remote) = (desired_vm(1), desired_vm(2));
    remote.spec.root.pool = Some(pool());
    open().record_bases(&remote).await.unwrap();
    let there = dir.path().join("away");
    std::fs::rename(&nfs, &there).unwrap();
    let hung = Hung::mount(&nfs);

    let vms = open();
    vms.record_bases(&local).await.unwrap();
    vms.domain_spec(&local, &images).unwrap();
    vms.remove(local.id).unwrap();
    for refused in [vms.record_bases(&remote).await, vms.remove(remote.id)] {
        let Err(StorageError::Unavailable(text)) = refused else { panic!("{refused:?}") };
        assert!(text.contains("does not respond"), "{text}");
    }

    drop(hung);
    std::fs::remove_dir(&nfs).unwrap();
    std::fs::rename(there, nfs).unwrap();
    while let Err(error) = vms.record_bases(&remote).await {
        // Retry, because a thread may still be blocked on the old mount. The pool counts as hung
        // until that thread finishes.
        assert!(error.to_string().contains("does not respond"), "{error}");
    }
    vms.remove(remote.id).unwrap();
}
