//! A BMC that speaks IPMI: OpenIPMI's `ipmi_sim`, with a file as its machine's power switch.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;

use super::process::Daemon;

pub const USER: &str = "admin";
pub const PASSWORD: &str = "s3cret-of-the-bmc";

const CHASSIS: &str = r#"#!/bin/sh
file=$(dirname "$0")/power
case "$1 $2" in
"get power") echo "power:$(cat "$file")" ;;
"set power") echo "$3" >"$file" && echo "$3" >>"$file.log" ;;
esac
"#;
const CONTROLLER: &str = "mc_setbmc 0x20
mc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02
mc_enable 0x20
";

/// A simulated BMC. It is killed on drop.
#[derive(Debug)]
pub struct IpmiSimulator {
    pub daemon: Daemon,
    dir: PathBuf,
}

impl IpmiSimulator {
    /// Starts the BMC of a machine that is on. `entry` is the prefix that enters a namespace, if any.
    ///
    /// # Errors
    /// If the files cannot be written to `dir`.
    pub fn start(entry: Vec<String>, address: SocketAddr, dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let path = |name: &str| dir.join(name).display().to_string();
        let (ip, port, chassis) = (address.ip(), address.port(), path("chassis"));
        fs::write(&chassis, CHASSIS)?;
        fs::set_permissions(&chassis, fs::Permissions::from_mode(0o755))?;
        let config = format!(
            "name \"bmc\"\nset_working_mc 0x20\nstartlan 1\naddr {ip} {port}\npriv_limit admin\n\
             guid a123456789abcdefa123456789abcdef\nendlan\nchassis_control \"{chassis}\"\n\
             user 2 true \"{USER}\" \"{PASSWORD}\" admin 10\n"
        );
        fs::write(path("lan.conf"), config)?;
        fs::write(path("controller"), CONTROLLER)?;
        let mut argv = entry;
        argv.extend(["ipmi_sim", "-n", "-c"].map(str::to_owned));
        argv.extend([path("lan.conf"), "-f".to_owned(), path("controller")]);
        argv.extend(["-s".to_owned(), path("")]);
        let daemon = Daemon::new("ipmi_sim", argv, &dir.join("ipmi_sim.log"));
        let mut bmc = Self { daemon, dir: dir.to_owned() };
        bmc.set_power("1")?;
        bmc.daemon.start()?;
        Ok(bmc)
    }

    /// Sets what the BMC reads from the machine: `1` for on, and `0` for off.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_power(&self, reading: &str) -> Result<()> {
        Ok(fs::write(self.dir.join("power"), reading)?)
    }

    /// Returns the values to which the BMC has set the power, such as `01` after a cycle.
    pub fn switches(&self) -> String {
        fs::read_to_string(self.dir.join("power.log")).unwrap_or_default().replace('\n', "")
    }
}

impl Drop for IpmiSimulator {
    fn drop(&mut self) {
        let _ = self.daemon.kill();
    }
}
