//! Members notice that they hold different states.

mod long {
    use novacron_controlplane::raft::{HardState, LogStore as _, SegmentStore};
    use novacron_controlplane_core::resources::AnyManifest;
    use novacron_controlplane_core::{Command, Envelope};
    use serde_json::json;

    use crate::members::fixture::{MemberFleet, WriteLoad, eventually};

    /// Rewrites the log of a stopped member, so that it gives the secret another name.
    fn plant_divergence(fleet: &MemberFleet, number: u8) {
        let path = fleet.raft_log(number);
        let mut log = SegmentStore::open(&path).unwrap().load().unwrap();
        for entry in &mut log.entries {
            if let Ok(mut envelope) = Envelope::decode(&entry.data)
                && let Command::Create(AnyManifest::Secret(secret)) = &mut envelope.command
            {
                secret.name = "other".parse().unwrap();
                entry.data = envelope.encode().unwrap();
            }
        }
        // A log never replaces its committed entries, so this writes a new one.
        std::fs::remove_dir_all(&path).unwrap();
        drop(
            SegmentStore::create(
                &path,
                &log.snapshot,
                HardState { commit: log.snapshot.meta.index, ..log.hard_state },
            )
            .unwrap(),
        );
        let mut store = SegmentStore::open(&path).unwrap();
        store.load().unwrap();
        store.append(&log.entries, Some(log.hard_state));
        store.sync().unwrap();
    }

    #[test]
    fn planted_divergence_raises_alerts_that_all_name_the_member() {
        let mut fleet = MemberFleet::begin();
        fleet.add(2, None);
        // With two voters, both have the entry once it is committed.
        fleet.client.call(
            "POST",
            "/secrets",
            Some(&json!({ "name": "db", "spec": { "value": "x" } })),
        );
        fleet.add(3, None);
        fleet.kill(2);
        plant_divergence(&fleet, 2);
        fleet.start(2);
        // The first write of the next minute gets a digest.
        let load = WriteLoad::start(&fleet.client, 10);
        let mut pairs = eventually("the alerts", || {
            let alerts = fleet.client.call("GET", "/alerts", None);
            let alerts = alerts["items"].as_array().unwrap().iter();
            let labels = alerts.filter(|alert| alert["rule"] == "member-diverged").map(|alert| {
                ["member", "peer"].map(|key| alert["labels"][key].as_str().unwrap()).join(" ")
            });
            Some(Vec::from_iter(labels)).filter(|pairs| pairs.len() >= 4)
        });
        load.stop();
        pairs.sort();
        assert_eq!(pairs, ["m1 m2", "m2 m1", "m2 m3", "m3 m2"]);
    }
}
