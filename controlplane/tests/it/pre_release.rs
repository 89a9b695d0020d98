//! A data directory written by a pre-release build is refused and left untouched.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use novacron_controlplane::node::bootstrap::log_path;
use novacron_protocol::Digest;

/// First byte of every record written by a pre-release build.
const PRE_RELEASE_MAGIC: u8 = 0xAC;

/// Returns every path below `dir`, with the digest of each file's content.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Digest>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(contents(&path));
        }
        let digest = path.is_file().then(|| Digest::of(&fs::read(&path).unwrap()));
        all.insert(path, digest);
    }
    all
}

fn controlplane(config: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_novacron-controlplane"));
    command.env_clear().args(arguments).arg("--config").arg(config).output().unwrap()
}

#[test]
fn pre_release_data_directory_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (config, data) = (dir.path().join("member.toml"), dir.path().join("data"));
    // These addresses cannot be bound on this machine. The member must reject its data directory
    // before it tries to bind them.
    let addresses = "listen = '192.0.2.1:7410'\napi_listen = '192.0.2.1:7411'";
    fs::write(&config, format!("name = 'm1'\ndata_dir = {data:?}\n{addresses}")).unwrap();
    let init = ["init", "--cluster-name", "lab"];
    let output = controlplane(&config, &init);
    assert!(output.status.success(), "{output:?}");

    // Make the data directory look as if a pre-release build had written it. The format is detected
    // from the first byte of the file named `mark`, so changing that byte is enough.
    let backup = log_path(&data).join("mark");
    let mut record = fs::read(&backup).unwrap();
    record[0] = PRE_RELEASE_MAGIC;
    fs::write(backup, record).unwrap();
    // Delete the lock file. Opening the WAL recreates it, so the test notices if a command opens
    // the WAL.
    fs::remove_file(log_path(&data).join("lock")).unwrap();
    let before = contents(&data);

    let recover = ["recover", "--accept-data-loss-in", "lab"];
    for (arguments, expected) in
        [(&["run"][..], "pre-release build"), (&recover, "pre-release build"), (&init, "already")]
    {
        let output = controlplane(&config, arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(expected), "{arguments:?}: {stderr}");
        assert_eq!(contents(&data), before, "{arguments:?} changed the data directory");
    }
}
