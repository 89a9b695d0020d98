//! `novacron host disks`: lists a host's drives, RAID arrays and thin pools.

use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::storage::drive::{
    ArrayState, DRIVE_TIMEOUT, Drive, DriveHealth, HostDrives, ThinPoolState,
};

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};

pub(super) fn show(invocation: &Invocation, path: &str) -> CliResult {
    let request = ApiRequest::get(path).extend_timeout(DRIVE_TIMEOUT);
    let found: JsonResponse<HostDrives> = invocation.client()?.execute(&request)?.json()?;
    let output = &invocation.output;
    output.show(&found.value, || {
        let mut text = output.table_or(&drives(&found.view), "the host has no drives");
        for table in [arrays(&found.view), thin_pools(&found.view)] {
            if !table.is_empty() {
                text = text + "\n" + &output.table_or(&table, "");
            }
        }
        Ok(text)
    })?;
    match &found.view.errors[..] {
        [] => Ok(()),
        errors => Err(CliError::new(format!("the check is incomplete: {}", errors.join("; ")))),
    }
}

fn drives(found: &HostDrives) -> Table {
    let mut table =
        Table::new(&["DRIVE", "SIZE", "MODEL", "SERIAL", "TEMP", "WEAR", "CONTENT", "HEALTH"]);
    for drive @ Drive { smart, .. } in &found.drives {
        let tone = match smart.health {
            DriveHealth::Good => Tone::Good,
            DriveHealth::Warning => Tone::Warn,
            DriveHealth::Failing => Tone::Bad,
            DriveHealth::Standby | DriveHealth::Unknown => Tone::Dim,
        };
        let detail = smart.detail.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
        table.row(vec![
            Cell::new(&drive.name),
            Cell::new(drive.size),
            Cell::or_dash(drive.model.as_ref()),
            Cell::or_dash(drive.serial.as_ref()),
            Cell::or_dash(smart.temperature_celsius.map(|it| format!("{it} °C"))),
            Cell::or_dash(smart.wear_percent.map(|it| format!("{it} %"))),
            content(drive),
            Cell::toned(format!("{}{detail}", smart.health), tone),
        ]);
    }
    table
}

fn content(drive: &Drive) -> Cell {
    match drive.signatures.as_deref() {
        _ if !drive.used_by.is_empty() => {
            // A pool's volumes have long names, and say nothing that the pool does not.
            let mut users = drive.used_by.clone();
            let is_pool_volume = |name: &String| name.contains(".novacron.");
            if !users.iter().all(is_pool_volume) {
                users.retain(|name| !is_pool_volume(name));
            }
            Cell::new(format!("in use: {}", users.join(", ")))
        }
        None => Cell::toned("unreadable", Tone::Warn),
        Some([]) => Cell::new("empty"),
        Some(signatures) => Cell::new(signatures.join(", ")),
    }
}

fn arrays(found: &HostDrives) -> Table {
    let mut table = Table::new(&["ARRAY", "LEVEL", "STATE"]);
    for array in &found.arrays {
        let tone = if array.state == ArrayState::Healthy { Tone::Good } else { Tone::Bad };
        let level = Cell::or_dash(array.level.as_ref());
        table.row(vec![Cell::new(&array.name), level, Cell::toned(array.state, tone)]);
    }
    table
}

fn thin_pools(found: &HostDrives) -> Table {
    let mut table = Table::new(&["THIN POOL", "DATA", "METADATA", "STATE"]);
    for pool in &found.thin_pools {
        let tone = match pool.state {
            ThinPoolState::Healthy => Tone::Good,
            ThinPoolState::Filling => Tone::Warn,
            ThinPoolState::Full | ThinPoolState::Failed => Tone::Bad,
        };
        let [data, metadata] =
            [pool.data_percent, pool.metadata_percent].map(|it| Cell::new(format!("{it} %")));
        table.row(vec![Cell::new(&pool.name), data, metadata, Cell::toned(pool.state, tone)]);
    }
    table
}
