//! Runs the conformance suite on an unused LVM thin pool or ZFS dataset. The one argument is the pool's
//! `backend` in JSON. The tests on stock hosts copy this program there.

#[path = "../tests/it/storage/conformance/suite.rs"]
mod suite;

use anyhow::{Context as _, Result, ensure};
use novacron_agent::backend::thin::ThinBackend;
use novacron_agent::backend::{PoolOwner, StorageBackend as _};
use novacron_protocol::ObjectId;
use uuid::Uuid;

fn main() -> Result<()> {
    let location = std::env::args().nth(1).context("the pool's backend is missing")?;
    let backend = ThinBackend::new(&serde_json::from_str(&location)?)?;
    let activate = || backend.activate(ObjectId::from_uuid(Uuid::new_v4()));
    ensure!(activate()? == PoolOwner::ThisHost, "the pool is in use");
    ensure!(activate()? != PoolOwner::ThisHost, "a second host can use the pool");
    suite::run_suite([&backend, &backend])
}
