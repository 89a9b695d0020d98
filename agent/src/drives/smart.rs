//! Reads a drive's health from the JSON output of smartctl(8).

use std::io;

use novacron_protocol::storage::drive::{DriveHealth, SmartReport};
use serde_json::Value;

use super::run;

/// The exit status that smartctl is told to use for a drive in standby. No other result has it,
/// because bit 0 means a wrong command line, after which no drive is opened.
const STANDBY_STATUS: i32 = 3;
/// The ATA attributes `Current_Pending_Sector` and `Offline_Uncorrectable`.
const UNREADABLE_SECTOR_IDS: [u64; 2] = [197, 198];
/// The critical warning of NVMe for the temperature, which ends by itself.
const NVME_TEMPERATURE_BIT: u64 = 0b10;

/// Returns the health and the serial number of the drive with the kernel's `name`.
pub(super) fn read(name: &str) -> (SmartReport, Option<String>) {
    let (standby, path) = (format!("--nocheck=standby,{STANDBY_STATUS}"), format!("/dev/{name}"));
    // The exit status is a mask of findings, so it says nothing about success.
    match run("smartctl", &["--json", &standby, "--info", "--health", "--attributes", &path]) {
        Ok(output) if output.status.code() == Some(STANDBY_STATUS) => {
            (SmartReport { health: DriveHealth::Standby, ..SmartReport::default() }, None)
        }
        Ok(output) => {
            let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            (parse(&json), json["serial_number"].as_str().map(str::to_owned))
        }
        Err(error) => {
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            let detail =
                if is_missing { "install smartmontools".to_owned() } else { error.to_string() };
            (SmartReport { detail: Some(detail), ..SmartReport::default() }, None)
        }
    }
}

fn parse(json: &Value) -> SmartReport {
    let nvme = &json["nvme_smart_health_information_log"];
    let wear = [&nvme["percentage_used"], &json["scsi_percentage_used_endurance_indicator"]];
    let wear_percent = wear.into_iter().find_map(number::<u16>);
    let attributes = || json["ata_smart_attributes"]["table"].as_array().into_iter().flatten();
    let has_unreadable = attributes().any(|it| {
        number(&it["id"]).is_some_and(|id| UNREADABLE_SECTOR_IDS.contains(&id))
            && number::<u64>(&it["raw"]["value"]) > Some(0)
    });
    let (health, detail) = match json["smart_status"]["passed"].as_bool() {
        None => (DriveHealth::Unknown, Some("the drive reports no SMART status")),
        Some(false) if number(&nvme["critical_warning"]) == Some(NVME_TEMPERATURE_BIT) => {
            (DriveHealth::Warning, Some("it is too hot or too cold"))
        }
        Some(false) => (DriveHealth::Failing, Some("it fails its SMART assessment")),
        Some(true) if has_unreadable => (DriveHealth::Warning, Some("it has unreadable sectors")),
        Some(true) if wear_percent >= Some(100) => {
            (DriveHealth::Warning, Some("it has reached its rated endurance"))
        }
        Some(true) => (DriveHealth::Good, None),
    };
    SmartReport {
        health,
        detail: detail.map(str::to_owned),
        // smartctl 7.4 reports 0 for a SCSI drive without a sensor.
        temperature_celsius: number(&json["temperature"]["current"]).filter(|it| *it != 0),
        wear_percent,
        power_on_hours: number(&json["power_on_time"]["hours"]),
    }
}

fn number<T: TryFrom<i64>>(value: &Value) -> Option<T> {
    value.as_i64()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn drive_that_passes_its_own_assessment_can_still_get_a_warning() {
        let ata = |id: u8, raw: u8| {
            json!({"smart_status": {"passed": true},
                "ata_smart_attributes": {"table": [{"id": id, "raw": {"value": raw}}]}})
        };
        let nvme = |warning: u8, used: u8| {
            json!({"smart_status": {"passed": warning == 0}, "nvme_smart_health_information_log":
                {"critical_warning": warning, "percentage_used": used}})
        };
        for (json, health) in [
            (ata(197, 0), DriveHealth::Good),
            (ata(9, 8), DriveHealth::Good),
            (ata(197, 8), DriveHealth::Warning),
            (nvme(0, 99), DriveHealth::Good),
            (nvme(0, 100), DriveHealth::Warning),
            (nvme(0b010, 0), DriveHealth::Warning),
            (nvme(0b110, 0), DriveHealth::Failing),
            (Value::Null, DriveHealth::Unknown),
        ] {
            assert_eq!(parse(&json).health, health, "{json}");
        }
    }
}
