//! Tests `novacron-agent check` on a machine that cannot be a host.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;

#[test]
fn check_reports_every_failure_and_exits_unsuccessfully() {
    let dir = tempfile::tempdir().unwrap();
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (root, port) = (dir.path().display(), taken.local_addr().unwrap().port());
    let config = dir.path().join("agent.toml");
    let text = format!(
        "data_dir = '{root}/data'\nname = 'h1'\nport = {port}\nwatchdog = '/dev/watchdog31'\n\
         hypervisor = 'qemu+unix:///system?socket={root}/missing'"
    );
    fs::write(&config, text).unwrap();
    let mut agent = Command::new(env!("CARGO_BIN_EXE_novacron-agent"));
    let output = agent.env_clear().args(["check", "--config"]).arg(config).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let failed: Vec<_> = stdout
        .lines()
        .filter_map(|line| line.strip_prefix("FAIL")?.split_whitespace().next())
        .collect();
    assert_eq!(failed, ["port", "watchdog", "libvirt"], "{output:?}");
    assert!(!output.status.success());
}
