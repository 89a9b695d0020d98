//! Delivery of alerts to a real Alertmanager.

mod integrations {
    use std::fs;
    use std::time::Duration;

    use anyhow::{Context as _, Result, ensure};
    use novacron_protocol::metrics::alert::AlertView;
    use novacron_tests::lab::Lab;
    use novacron_tests::lab::monitoring::MonitoringServer;
    use novacron_tests::wait;

    use crate::telemetry::fixture::with_lab;

    /// Shorter than the time after which Alertmanager lets an alert expire by itself.
    const LIMIT: Duration = Duration::from_secs(180);
    const MANIFESTS: &str = "\
kind: receiver
name: manager
spec: {target: {type: alertmanager, url: 'URL'}}
---
kind: alert-rule
name: host-unreachable
spec: {condition: {type: host-unreachable}, summary: Gone}
";

    #[test]
    fn alertmanager_gets_an_alert_and_its_resolution_across_a_leader_change() -> Result<()> {
        with_lab("alerts", fire_and_resolve)
    }

    fn fire_and_resolve(lab: &mut Lab) -> Result<()> {
        let manager =
            MonitoringServer::alertmanager("route: {receiver: ops}\nreceivers: [{name: ops}]")?;
        let (fleet, file) = (lab.fleet(), lab.dir().join("alerts.yaml"));
        fs::write(&file, MANIFESTS.replace("URL", manager.url()))?;
        fleet.cli.run(&["apply", "-f", &file.to_string_lossy()])?;
        fleet.cli.run(&["alert", "test", "manager"])?;
        let received =
            || manager.get("/api/v2/alerts", &[("filter", "alertname=\"host-unreachable\"")]);
        let listed = || fleet.cli.json::<Vec<AlertView>>(&["alert", "list"]);

        lab.hosts[0].agent.kill()?;
        wait::for_true("the alert", LIMIT, || Ok(received()?[0]["labels"]["host"] == "h1"))?;
        let (fired, expires_at) = (listed()?.remove(0), received()?[0]["endsAt"].clone());

        let leader = fleet.leader()?;
        let member = lab.members.iter_mut().find(|member| member.name() == leader);
        member.context("find the leader")?.daemon.kill()?;
        wait::for_true("the new leader to renew the alert", LIMIT, || {
            Ok(received()?[0]["endsAt"].as_str() > expires_at.as_str())
        })?;
        fleet.cli.run(&["alert", "silence", "host=h1"])?;
        ensure!(listed()?.iter().any(|it| it.alert == fired.alert && it.silenced));

        lab.hosts[0].agent.start()?;
        wait::for_true("the resolution", LIMIT, || Ok(received()?[0].is_null()))
    }
}
