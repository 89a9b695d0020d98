//! Keeps the latest check of the drives, for the inventory and the metrics.

use std::io::{self, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::Readings;
use novacron_daemon::systemd;
use novacron_protocol::storage::drive::{ArrayState, DRIVE_TIMEOUT, DriveHealth, HostDrives};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::CheckDepth;
use crate::{blocking, service};

/// The socket of `novacron-drives.socket`.
const SERVICE_SOCKET: &str = "/run/novacron-drives.sock";
/// Time for the service to start, beyond that for the drives.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(300);

/// A handle to the latest check.
#[derive(Debug, Clone, Default)]
pub(crate) struct DriveMonitor {
    latest_tx: watch::Sender<HostDrives>,
    /// The end of the previous check of each depth. It is locked during a check.
    ended_at: Arc<[Mutex<Option<Instant>>; 2]>,
}

impl DriveMonitor {
    /// Checks the health regularly, and never returns. Outside systemd, as in a demo, the machine
    /// is not NovaCron's to watch.
    pub(crate) async fn run(&self, has_drives: bool) {
        while has_drives && systemd::is_service() {
            self.check(CheckDepth::Health).await;
            sleep(INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    /// Checks the health and the signatures now.
    pub(crate) async fn list(&self) -> HostDrives {
        self.check(CheckDepth::Signatures).await
    }

    async fn check(&self, depth: CheckDepth) -> HostDrives {
        let asked_at = Instant::now();
        let mut ended_at = self.ended_at[depth as usize].lock().await;
        // Callers that arrive during a check share it, so that they cannot keep the drives busy.
        if *ended_at <= Some(asked_at) {
            let checked = blocking::run_long(move || match systemd::is_service() {
                true => ask_service(depth),
                false => Ok(super::check(depth)),
            });
            let checked = checked.await.map_err(io::Error::other).flatten();
            self.latest_tx.send_modify(|latest| merge(latest, checked));
            *ended_at = Some(Instant::now());
        }
        self.latest_tx.borrow().clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<HostDrives> {
        self.latest_tx.subscribe()
    }

    pub(crate) fn read_metrics(&self) -> Readings {
        let (latest, mut readings) = (self.latest_tx.borrow(), Readings::default());
        for drive in &latest.drives {
            if !matches!(drive.smart.health, DriveHealth::Standby | DriveHealth::Unknown) {
                let is_good = drive.smart.health == DriveHealth::Good;
                readings.gauge("novacron_host_drive_healthy", &[&drive.name], is_good.into());
            }
            if let Some(percent) = drive.smart.wear_percent {
                let ratio = f64::from(percent) / 100.0;
                readings.gauge("novacron_host_drive_wear_ratio", &[&drive.name], ratio);
            }
        }
        for array in &latest.arrays {
            let is_healthy = array.state == ArrayState::Healthy;
            readings.gauge("novacron_host_array_healthy", &[&array.name], is_healthy.into());
        }
        for pool in &latest.thin_pools {
            for (space, percent) in
                [("data", pool.data_percent), ("metadata", pool.metadata_percent)]
            {
                let ratio = percent as f64 / 100.0;
                readings.gauge("novacron_host_thin_pool_used_ratio", &[&pool.name, space], ratio);
            }
        }
        readings
    }
}

/// Applies a check. What it could not see keeps its state, so that an alert does not end by mistake.
fn merge(latest: &mut HostDrives, checked: io::Result<HostDrives>) {
    let new = checked.unwrap_or_else(|error| HostDrives {
        errors: vec![format!("cannot ask novacron-drives.socket: {error}")],
        ..HostDrives::default()
    });
    let old = std::mem::replace(latest, new);
    for drive in &mut latest.drives {
        // smartctl gives no serial number for a drive in standby, and lsblk may know none.
        let Some(old) = old.drives.iter().find(|old| {
            old.name == drive.name && (drive.serial.is_none() || old.serial == drive.serial)
        }) else {
            continue;
        };
        let is_unseen = match drive.smart.health {
            DriveHealth::Standby => true,
            // A dying drive can stop answering SMART commands.
            DriveHealth::Unknown => {
                old.smart.health != DriveHealth::Good && old.smart.power_on_hours.is_some()
            }
            DriveHealth::Good | DriveHealth::Warning | DriveHealth::Failing => false,
        };
        if is_unseen {
            (drive.smart, drive.serial) = (old.smart.clone(), old.serial.clone());
        }
    }
    if !latest.errors.is_empty() {
        add_missing(&mut latest.drives, old.drives, |it| &it.name);
        add_missing(&mut latest.arrays, old.arrays, |it| &it.name);
        add_missing(&mut latest.thin_pools, old.thin_pools, |it| &it.name);
    }
}

fn add_missing<T>(new: &mut Vec<T>, mut old: Vec<T>, name: impl Fn(&T) -> &String) {
    old.retain(|old| new.iter().all(|new| name(new) != name(old)));
    new.extend(old);
}

fn ask_service(depth: CheckDepth) -> io::Result<HostDrives> {
    let mut socket = UnixStream::connect(SERVICE_SOCKET)?;
    socket.write_all(&[depth as u8])?;
    // The socket stays open for as long as a thread of the service waits for a dead drive.
    service::read_response(&mut BufReader::new(socket), DRIVE_TIMEOUT + START_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use novacron_protocol::storage::drive::{Drive, DriveFault, SmartReport};

    use super::*;

    #[test]
    fn fault_outlasts_standby_and_a_failed_check_but_not_its_drive() {
        let check = |serial: &str, health| {
            let smart = SmartReport { health, power_on_hours: Some(1), ..SmartReport::default() };
            let drive = Drive { serial: Some(serial.to_owned()), smart, ..Drive::default() };
            Ok(HostDrives { drives: vec![drive], ..HostDrives::default() })
        };
        let mut latest = HostDrives::default();
        let mut faults_after = |checked| {
            merge(&mut latest, checked);
            Vec::from_iter(latest.faults().into_keys())
        };
        let failing = DriveFault::DriveFailing;
        assert_eq!(faults_after(check("a", DriveHealth::Failing)), [failing]);
        assert_eq!(
            faults_after(Err(io::ErrorKind::TimedOut.into())),
            [failing, DriveFault::Unchecked]
        );
        let partial = HostDrives { errors: vec!["no lsblk".to_owned()], ..HostDrives::default() };
        assert_eq!(faults_after(Ok(partial)), [failing, DriveFault::Unchecked]);
        assert_eq!(faults_after(check("a", DriveHealth::Standby)), [failing]);
        assert_eq!(faults_after(check("a", DriveHealth::Unknown)), [failing]);
        assert_eq!(faults_after(check("b", DriveHealth::Standby)), []);
    }
}
