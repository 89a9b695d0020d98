//! Reads the health and space of ZFS pools; see zpoolconcepts(7).

use std::{fs, io};

use novacron_protocol::storage::drive::{ArrayState, RaidArray, ThinPool, ThinPoolState};

use super::run;

/// Has a directory for each imported pool. Unlike `zpool`, reading it cannot hang.
const KSTAT_DIR: &str = "/proc/spl/kstat/zfs";

pub(super) fn health() -> Vec<RaidArray> {
    let pools = fs::read_dir(KSTAT_DIR).into_iter().flatten().flatten().filter_map(|entry| {
        let state = match fs::read_to_string(entry.path().join("state")).ok()?.trim() {
            "ONLINE" => ArrayState::Healthy,
            "DEGRADED" => ArrayState::Degraded,
            "TRANSITIONING" => return None,
            _ => ArrayState::Failed,
        };
        Some(RaidArray {
            name: entry.file_name().into_string().ok()?,
            level: Some("zfs".to_owned()),
            state,
        })
    });
    let mut pools = Vec::from_iter(pools);
    pools.sort_by(|a, b| a.name.cmp(&b.name));
    pools
}

/// ZFS has no separate space for metadata.
pub(super) fn space() -> io::Result<Vec<ThinPool>> {
    // Otherwise `zfs` would try to load its kernel module.
    if health().is_empty() {
        return Ok(Vec::new());
    }
    // Unlike those of `zpool list`, these figures leave out parity and the pool's own reserve.
    let table = novacron_process::stdout(run(
        "zfs",
        &["list", "-Hp", "-d0", "-o", "name,used,available"],
    )?)?;
    let pool = |line: &str| {
        let [name, used, free] = Vec::from_iter(line.split('\t'))[..] else { return None };
        let (used, free) = (used.parse::<u128>().ok()?, free.parse::<u128>().ok()?);
        let data_percent = u64::try_from((used * 100).checked_div(used + free)?).ok()?;
        let state = ThinPoolState::of_use(data_percent);
        Some(ThinPool { name: name.to_owned(), data_percent, metadata_percent: 0, state })
    };
    Ok(table.lines().filter_map(pool).collect())
}
