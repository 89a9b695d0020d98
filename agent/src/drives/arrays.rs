//! Reads the state of RAID arrays and thin pools from the kernel.
//!
//! LVM's own commands are not used, because they take locks and read every drive. The formats are
//! those of `md.rst`, `dm-raid.rst` and `thin-provisioning.rst` in the kernel's admin guide.

use std::path::Path;
use std::{fs, io};

use novacron_protocol::storage::drive::{
    ArrayState, HostDrives, RaidArray, ThinPool, ThinPoolState,
};

use super::run;

/// Returns the arrays of md in `block_dir`, which is `/sys/block`.
pub(super) fn md_arrays(block_dir: &Path) -> Vec<RaidArray> {
    let devices = fs::read_dir(block_dir).into_iter().flatten().flatten();
    let mut arrays = Vec::from_iter(devices.filter_map(|it| md_array(&it.path())));
    arrays.sort_by(|a, b| a.name.cmp(&b.name));
    arrays
}

fn md_array(device: &Path) -> Option<RaidArray> {
    let read = |name| {
        let text = fs::read_to_string(device.join("md").join(name)).ok()?;
        Some(text.trim().to_owned()).filter(|it| !it.is_empty())
    };
    // The container of a firmware RAID is always inactive. Its arrays name it with a `/` or `-`.
    let is_container = read("metadata_version").is_some_and(|it| {
        it.strip_prefix("external:").is_some_and(|it| !it.starts_with(['/', '-']))
    });
    // Levels without redundancy have no file `degraded`.
    let is_degraded = read("degraded").is_some_and(|count| count != "0");
    let state = match &*read("array_state").filter(|it| it != "clear" && !is_container)? {
        "inactive" | "broken" => ArrayState::Failed,
        _ => running_state(is_degraded, &read("sync_action").unwrap_or_default()),
    };
    Some(RaidArray { name: device.file_name()?.to_str()?.to_owned(), level: read("level"), state })
}

fn running_state(is_degraded: bool, sync_action: &str) -> ArrayState {
    match (is_degraded, sync_action) {
        (false, _) => ArrayState::Healthy,
        (true, "recover") => ArrayState::Rebuilding,
        (true, _) => ArrayState::Degraded,
    }
}

/// Returns the arrays and thin pools of the device mapper.
pub(super) fn device_mapper() -> io::Result<HostDrives> {
    // Otherwise dmsetup would try to load the device mapper.
    let mut devices = fs::read_dir("/sys/block")?.flatten();
    if !devices.any(|it| it.file_name().to_string_lossy().starts_with("dm-")) {
        return Ok(HostDrives::default());
    }
    // Without `--noflush`, a thin pool commits its metadata first, and the command waits for that.
    Ok(parse_status(&novacron_process::stdout(run("dmsetup", &["status", "--noflush"])?)?))
}

fn parse_status(text: &str) -> HostDrives {
    let mut found = HostDrives::default();
    for (name, status) in text.lines().filter_map(|line| line.split_once(": ")) {
        match Vec::from_iter(status.split_whitespace())[..] {
            [_, _, "thin-pool", ref fields @ ..] => found.thin_pools.push(thin_pool(name, fields)),
            [_, _, "raid", level, _, health, _, action, ..] => {
                // Drives are also out of sync, or `a`, during the first synchronisation.
                let is_degraded =
                    health.contains(['D', '-']) || (health.contains('a') && action == "recover");
                let (level, state) = (Some(level.to_owned()), running_state(is_degraded, action));
                found.arrays.push(RaidArray { name: name.to_owned(), level, state });
            }
            [_, _, "multipath", ref fields @ ..] => {
                // The state of a path follows its device number.
                let paths = Vec::from_iter(fields.windows(2).filter(|it| it[0].contains(':')));
                let state = match paths.iter().filter(|it| it[1] == "A").count() {
                    0 => ArrayState::Failed,
                    working => running_state(working < paths.len(), ""),
                };
                found.arrays.push(RaidArray {
                    name: name.to_owned(),
                    level: Some("multipath".to_owned()),
                    state,
                });
            }
            _ => {}
        }
    }
    found
}

/// A pool that has failed has the single field `Fail` or `Error`.
fn thin_pool(name: &str, fields: &[&str]) -> ThinPool {
    let percent = |at: usize| {
        let (used, total) = fields.get(at)?.split_once('/')?;
        (used.parse::<u64>().ok()? * 100).checked_div(total.parse().ok()?)
    };
    let (metadata, data) = (percent(1), percent(2));
    let is_broken = fields.iter().any(|it| matches!(*it, "ro" | "needs_check"));
    let fuller = metadata.max(data).filter(|_| !is_broken);
    ThinPool {
        name: name.strip_suffix("-tpool").unwrap_or(name).to_owned(),
        data_percent: data.unwrap_or_default(),
        metadata_percent: metadata.unwrap_or_default(),
        state: fuller.map_or(ThinPoolState::Failed, ThinPoolState::of_use),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thin_pool_is_judged_by_the_fuller_of_data_and_metadata() {
        for (fields, state) in [
            ("1 112/1024 409/512 - rw", ThinPoolState::Healthy),
            ("1 112/1024 410/512 - rw", ThinPoolState::Filling),
            ("1 980/1024 0/512 - rw", ThinPoolState::Full),
            ("1 115/1024 512/512 - out_of_data_space", ThinPoolState::Full),
            (
                "1 115/1024 0/512 - rw discard_passdown queue_if_no_space needs_check",
                ThinPoolState::Failed,
            ),
            ("Fail", ThinPoolState::Failed),
        ] {
            let pools = parse_status(&format!("vg-a-tpool: 0 65536 thin-pool {fields}")).thin_pools;
            assert_eq!((&*pools[0].name, pools[0].state), ("vg-a", state), "{fields}");
        }
    }

    #[test]
    fn first_synchronisation_of_a_mirror_is_no_fault() {
        for (fields, state) in [
            ("aa 100/16384 resync", ArrayState::Healthy),
            ("Aa 100/16384 recover", ArrayState::Rebuilding),
            ("AD 16384/16384 idle", ArrayState::Degraded),
        ] {
            let arrays = parse_status(&format!("vg-r: 0 16384 raid raid1 2 {fields} 0 0 -")).arrays;
            assert_eq!(arrays[0].state, state, "{fields}");
        }
    }

    #[test]
    fn multipath_device_is_degraded_once_a_path_has_failed() {
        let state = |[a, b]: [&str; 2]| {
            let line = format!(
                "36001: 0 524288 multipath 2 0 0 0 2 1 A 0 1 2 8:16 {a} 0 0 1 E 0 1 2 8:0 {b} 1 0 1"
            );
            parse_status(&line).arrays[0].state
        };
        let states = [["A", "A"], ["A", "F"], ["F", "F"]].map(state);
        assert_eq!(states, [ArrayState::Healthy, ArrayState::Degraded, ArrayState::Failed]);
    }

    #[test]
    fn inactive_array_has_failed_unless_it_is_a_container() {
        let dir = tempfile::tempdir().unwrap();
        for (name, metadata) in
            [("md0", "1.2"), ("md1", "external:imsm"), ("md2", "external:/md1/0")]
        {
            let md = dir.path().join(name).join("md");
            fs::create_dir_all(&md).unwrap();
            fs::write(md.join("array_state"), "inactive\n").unwrap();
            fs::write(md.join("metadata_version"), metadata).unwrap();
        }
        let states =
            Vec::from_iter(md_arrays(dir.path()).into_iter().map(|it| (it.name, it.state)));
        assert_eq!(states, ["md0", "md2"].map(|name| (name.to_owned(), ArrayState::Failed)));
    }
}
