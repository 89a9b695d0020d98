//! Runs the conformance suite on the backends that need no kernel modules. The stock hosts run it on
//! LVM and ZFS.

mod suite;

use anyhow::Result;
use novacron_agent::backend::directory::DirectoryBackend;
use novacron_protocol::ObjectId;
use novacron_protocol::storage::pool::{DesiredPool, PoolBackend};
use novacron_tests::lab::testing::{self, CpuLoad};

use self::suite::{encrypted, run_suite};

#[test]
fn local_directory_conforms() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let host = DirectoryBackend::local(dir.path().to_owned());
    run_suite([&host, &host])
}

#[test]
fn shared_directory_conforms() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [a, b] = [(); 2].map(|()| DirectoryBackend::shared(dir.path().to_owned()));
    run_suite([&a, &b])
}

#[test]
fn encrypted_shared_directory_conforms() -> Result<()> {
    // Only root can store a passphrase.
    testing::as_root(CpuLoad::High, || {
        let (dir, id) = (tempfile::tempdir()?, ObjectId::from_uuid(uuid::Uuid::nil()));
        let backend = PoolBackend::SharedDirectory { path: dir.path().display().to_string() };
        let pool = encrypted(DesiredPool::new(id, "test".parse()?, backend));
        let open = || DirectoryBackend::shared(dir.path().to_owned()).with_encryption_of(&pool);
        run_suite([&open()?, &open()?])
    })
}

mod integrations {
    use std::os::fd::AsFd as _;
    use std::path::Path;
    use std::process::Command;
    use std::{env, fs, thread};

    use anyhow::ensure;
    use novacron_agent::backend::rbd::RbdBackend;
    use novacron_tests::lab::ceph::Ceph;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::{Lab, Plan};
    use rustix::thread::move_into_link_name_space;

    use super::*;

    #[test]
    fn ceph_conforms() -> Result<()> {
        run_on_ceph("conform", |pool| pool)
    }

    #[test]
    fn encrypted_ceph_conforms() -> Result<()> {
        run_on_ceph("conformc", encrypted)
    }

    fn run_on_ceph(name: &str, change: fn(DesiredPool) -> DesiredPool) -> Result<()> {
        testing::as_root(CpuLoad::High, || {
            let name = name.to_owned();
            let lab = Lab::lay_out(Plan { name, members: 1, hosts: 1, driver: Driver::Simulated })?;
            let ceph = Ceph::start(&lab.network.net, lab.dir())?;
            let pool = change(ceph.desired_pool()?);
            let net = fs::File::open(Path::new("/run/netns").join(lab.network.net.name()))?;
            let suite = thread::spawn(move || {
                move_into_link_name_space(net.as_fd(), None)?;
                run_suite([&RbdBackend::new(&pool)?, &RbdBackend::new(&pool)?])
            });
            suite.join().expect("the suite does not panic")?;
            drop(ceph);
            lab.take_down()
        })
    }

    /// Runs itself again in a virtual machine that has mounted an NFS export twice.
    #[test]
    fn nfs_conforms() -> Result<()> {
        if let Some(mounts) = env::var_os("NOVACRON_NFS") {
            let [a, b] = ["a", "b"].map(|at| DirectoryBackend::shared(Path::new(&mounts).join(at)));
            return run_suite([&a, &b]);
        }
        testing::as_root(CpuLoad::High, || {
            let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lab/nfs.sh"))
                .arg(env::current_exe()?)
                .arg("integrations::nfs_conforms")
                .output()?;
            let text =
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            ensure!(output.status.success() && text.contains(" 1 passed"), "{text}");
            Ok(())
        })
    }
}
