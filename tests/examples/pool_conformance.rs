//! Runs the conformance suite on an unused LVM thin pool, ZFS dataset or SAN device. The arguments are the
//! pool's `backend` in JSON, and for a SAN any key and the word `encrypted`. The tests on stock hosts copy this program there.

#[path = "../tests/it/storage/conformance/suite.rs"]
mod suite;

use anyhow::{Context as _, Result, ensure};
use novacron_agent::backend::san::SanBackend;
use novacron_agent::backend::thin::ThinBackend;
use novacron_agent::backend::{PoolOwner, StorageBackend as _};
use novacron_protocol::ObjectId;
use novacron_protocol::storage::pool::{DesiredPool, PoolBackend, PoolSecret};
use uuid::Uuid;

fn main() -> Result<()> {
    let location = std::env::args().nth(1).context("the pool's backend is missing")?;
    let location: PoolBackend = serde_json::from_str(&location)?;
    let new_id = || ObjectId::from_uuid(Uuid::new_v4());
    if location.is_san() {
        // The device registers paths, so one machine is one host. Each backend has its own devices and caches.
        let (host, name, key) =
            (new_id(), "test".parse()?, std::env::args().nth(2).map(PoolSecret));
        let pool = DesiredPool { key, ..DesiredPool::new(new_id(), name, location) };
        let pool = if std::env::args().nth(3).is_some() { suite::encrypted(pool) } else { pool };
        let open = || SanBackend::new(&DesiredPool { id: new_id(), ..pool.clone() });
        let (a, b) = (open()?, open()?);
        a.format(host, &serde_json::from_str(r#"{"pool": "test"}"#)?)?;
        [&a, &b].iter().try_for_each(|it| it.activate(host).map(drop))?;
        return suite::run_suite([&a, &b]);
    }
    let backend = ThinBackend::new(&location)?;
    ensure!(backend.activate(new_id())? == PoolOwner::ThisHost, "the pool is in use");
    ensure!(backend.activate(new_id())? != PoolOwner::ThisHost, "a second host can use the pool");
    suite::run_suite([&backend, &backend])
}
