//! Reads temperature and power sensors.
//!
//! Power follows the Linux documentation of the hwmon sysfs interface and the power capping
//! framework (RAPL), which sysinfo does not read.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_agent_core::telemetry::Readings;
use sysinfo::Components;

use super::reader::{DEVICES_MAX, DISCOVERY_INTERVAL};

pub(super) struct SensorReader {
    /// Path of `/sys/class`.
    classes: PathBuf,
    temperatures: Option<Components>,
    power: BTreeMap<String, PowerSensor>,
    /// Time and microjoules of each energy counter's previous reading.
    energy: BTreeMap<String, (Duration, u64)>,
    next_discovery: Duration,
}

/// A sysfs file, by the unit of its number.
enum PowerSensor {
    Microwatts(PathBuf),
    Microjoules(PathBuf),
}

impl SensorReader {
    pub(super) fn new(classes: PathBuf) -> Self {
        Self {
            classes,
            temperatures: None,
            power: BTreeMap::new(),
            energy: BTreeMap::new(),
            next_discovery: Duration::ZERO,
        }
    }

    /// Reads all sensors at the monotonic time `now`.
    pub(super) fn read(&mut self, now: Duration) -> Readings {
        let mut readings = Readings::default();
        let must_discover = now >= self.next_discovery;
        if must_discover {
            self.next_discovery = now + DISCOVERY_INTERVAL;
            self.power = power_sensors(&self.classes);
        }
        // Energy is read close to `now`, before the temperatures, which can be slow.
        self.read_power(now, &mut readings);
        if must_discover {
            self.temperatures = Components::new_with_refreshed_list().ok();
        }
        for sensor in self.temperatures.iter_mut().flatten().take(DEVICES_MAX) {
            sensor.refresh();
            // Thermal zones have only an id.
            let label = Some(sensor.label()).filter(|label| !label.is_empty()).or(sensor.id());
            if let Some((label, celsius)) = label.zip(sensor.temperature()) {
                readings.gauge("novacron_host_temperature_celsius", &[label], celsius.into());
            }
        }
        readings
    }

    fn read_power(&mut self, now: Duration, readings: &mut Readings) {
        let previous = std::mem::take(&mut self.energy);
        for (label, sensor) in self.power.iter().take(DEVICES_MAX) {
            let microwatts = match sensor {
                PowerSensor::Microwatts(file) => number(file).map(|power| power as f64),
                PowerSensor::Microjoules(file) => number(file).and_then(|energy| {
                    self.energy.insert(label.clone(), (now, energy));
                    let (then, before) = *previous.get(label)?;
                    let range = || number(&file.with_file_name("max_energy_range_uj"));
                    let unwrapped =
                        if energy < before { energy.checked_add(range()?)? } else { energy };
                    let elapsed = now.checked_sub(then).filter(|it| *it <= ENERGY_INTERVAL_MAX)?;
                    Some(unwrapped.checked_sub(before)? as f64 / elapsed.as_secs_f64())
                }),
            };
            if let Some(microwatts) = microwatts {
                readings.gauge("novacron_host_power_watts", &[label], microwatts / 1e6);
            }
        }
    }
}

/// Longest usable time between readings of an energy counter. A 65 kJ counter at 500 W wraps fully
/// in 130 s.
const ENERGY_INTERVAL_MAX: Duration = Duration::from_secs(125);

fn power_sensors(classes: &Path) -> BTreeMap<String, PowerSensor> {
    let mut sensors = BTreeMap::new();
    for (id, chip) in entries(&classes.join("hwmon")) {
        let Some(name) = text(&chip.join("name")) else { continue };
        // The device's address tells identical chips apart and, unlike `id`, survives a reboot.
        let device = chip.join("device");
        let link = fs::read_link(&device).unwrap_or_else(|_| PathBuf::from(id));
        let address = link.file_name().unwrap_or_default().to_string_lossy();
        // The ACPI power meter has its files in the device's directory.
        for (file, path) in entries(&device).into_iter().chain(entries(&chip)) {
            if let Some((channel, "input" | "average")) = file.split_once('_')
                && channel.starts_with("power")
            {
                sensors
                    .insert(format!("{name} {address} {channel}"), PowerSensor::Microwatts(path));
            }
        }
    }
    for (id, zone) in entries(&classes.join("powercap")) {
        if let Some(name) = text(&zone.join("name")) {
            sensors
                .insert(format!("{id} {name}"), PowerSensor::Microjoules(zone.join("energy_uj")));
        }
    }
    sensors
}

/// Returns the paths in `dir` by file name, or nothing if it cannot be read.
fn entries(dir: &Path) -> BTreeMap<String, PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path())).collect()
}

fn text(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned())
}

fn number(file: &Path) -> Option<u64> {
    text(file)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::super::reader::last_row;
    use super::*;

    #[test]
    fn power_comes_from_meters_and_wrapping_energy_counters() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write("hwmon/hwmon0/name", "meter");
        write("hwmon/hwmon0/device/power1_average", "212500000");
        write("hwmon/hwmon0/device/power1_average_interval", "1000");
        write("powercap/rapl:0/name", "package-0");
        write("powercap/rapl:0/max_energy_range_uj", "1000000000");
        let mut reader = SensorReader::new(dir.path().to_owned());
        for (second, joules, watts) in
            [(0, 500, None), (10, 900, Some(40.0)), (20, 200, Some(30.0)), (900, 300, None)]
        {
            write("powercap/rapl:0/energy_uj", &format!("{joules}000000"));
            let row = last_row([reader.read(Duration::from_secs(second))]);
            assert_eq!(row["novacron_host_power_watts meter hwmon0 power1"], 212.5);
            assert_eq!(row.get("novacron_host_power_watts rapl:0 package-0").copied(), watts);
        }
    }
}
