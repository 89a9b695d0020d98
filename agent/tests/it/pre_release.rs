//! Tests that the agent rejects data directories written by pre-release builds.

use std::fs;
use std::process::Command;

use novacron_protocol::encoding::record;

#[test]
fn pre_release_data_directory_is_rejected_and_left_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = crate::agent::config(dir.path(), "test:///default").data_dir;
    let mut members = record::encode(1, &0_u8).unwrap();
    // Pre-release builds wrote this magic byte at the start of each stored record.
    members[0] = 0xAC;
    fs::create_dir(&data_dir).unwrap();
    fs::write(data_dir.join("members.bin"), &members).unwrap();
    for arguments in [&["run"][..], &["join", "token"], &["fencer"]] {
        let mut agent = Command::new(env!("CARGO_BIN_EXE_novacron-agent"));
        agent.env_remove("NOVACRON_BIN_DIR");
        agent.args(arguments).arg("--config").arg(dir.path().join("agent.toml"));
        let output = agent.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains("pre-release format"), "{stderr}");
        assert_eq!(fs::read_dir(&data_dir).unwrap().count(), 1);
        assert_eq!(fs::read(data_dir.join("members.bin")).unwrap(), members);
    }
}
