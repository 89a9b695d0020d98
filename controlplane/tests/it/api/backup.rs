//! Tests of backing up through the API and restoring.

mod repository;

use std::io::Write as _;

use novacron_archive::{BackupKey, BackupWriter, ImageInclusion, check};
use novacron_controlplane::clock::Clock;
use novacron_controlplane::config::Config;
use novacron_controlplane::node::bootstrap;
use novacron_controlplane::node::restore::{RestoreOptions, restore};
use novacron_controlplane::raft::{LogStore as _, SegmentStore};
use novacron_controlplane_core::State;
use novacron_protocol::LogIndex;
use serde_json::json;

use crate::api::fixture::TestMember;

const KEY: &str = "a key of at least thirty-two characters";

/// Restores `archive` and returns the new member's initial state.
fn restored(archive: &[u8], to: Option<LogIndex>) -> State {
    let key = BackupKey::from_file_content(KEY).unwrap();
    let mut writer = BackupWriter::new(Vec::new(), &key).unwrap();
    writer.write_all(archive).unwrap();
    let backup = writer.finish().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config: Config = serde_json::from_value(json!({
        "data_dir": dir.path().join("data"),
        "name": "new",
        "listen": "127.0.0.1:7410",
        "api_listen": "127.0.0.1:7411",
    }))
    .unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let options = RestoreOptions { to_index: to, trust_clock: false };
    restore(&config, &backup[..], &key, options, &Clock::start(), &runtime).unwrap();
    let mut log = SegmentStore::open(&bootstrap::log_path(&config.data_dir)).unwrap();
    State::from_snapshot(&log.load().unwrap().snapshot.state).unwrap()
}

#[test]
fn backup_is_audited_and_restores_at_any_index() {
    let member = TestMember::start();
    let image = member.image("tiny");
    let mut indexes = Vec::new();
    for name in ["one", "two"] {
        member.create_vm(name, image);
        indexes.push(member.state().applied());
    }
    let archive = member.call("POST", "/cluster/backup", None).expect(200).body;
    let about = check(&archive[..], |_, _| {}).unwrap();
    assert_eq!((about.counts.vms, about.blobs, about.images), (2, 2, ImageInclusion::Included));
    let state = member.state();
    let newest = state.events().iter().last().unwrap();
    assert_eq!(
        (newest.kind.to_string().as_str(), newest.index),
        ("cluster.backed-up", about.last_index)
    );

    let names =
        |state: &State| -> Vec<String> { state.vms().map(|vm| vm.meta.name.to_string()).collect() };
    let last = restored(&archive, None);
    assert_eq!(names(&last), ["one", "two"]);
    let members: Vec<_> = last.members().map(|member| member.meta.id).collect();
    assert_eq!(
        last.image(image).unwrap().status.holders,
        members,
        "the image contents were restored"
    );
    assert_eq!(names(&restored(&archive, Some(indexes[0]))), ["one"]);
    assert_eq!(names(&restored(&archive, Some(about.first_index))), [""; 0]);
}

#[test]
fn omitted_images_have_no_holders_after_restore() {
    let member = TestMember::start();
    let image = member.image("tiny");
    let path = "/cluster/backup?without_images=true";
    let archive = member.call("POST", path, None).expect(200).body;
    assert_eq!(check(&archive[..], |_, _| {}).unwrap().blobs, 0);
    assert!(restored(&archive, None).image(image).unwrap().status.holders.is_empty());
}
