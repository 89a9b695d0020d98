//! `--cluster auto` and `--all-clusters`, with a leader change and a cut link.

mod long {
    use std::fs;
    use std::time::Duration;

    use anyhow::{Context, Result, ensure};
    use novacron_api::federation::placement::ReservationView;
    use novacron_api::federation::view::{FederatedCluster, FederatedVm};
    use novacron_tests::lab::federation::{FederationPlan, with_federation};
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::CpuLoad;
    use novacron_tests::lab::{Lab, process};
    use novacron_tests::wait;
    use serde_json::json;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn reservations_outlive_their_leader_and_a_cut_link_delays_nothing() -> Result<()> {
        let plan =
            FederationPlan { members: 3, ..FederationPlan::new("fedauto", Driver::Simulated) };
        with_federation(plan, CpuLoad::High, |clusters| {
            for lab in clusters.labs() {
                lab.fleet().import_disk("os", &lab.guest)?;
            }
            let (east, west) = (clusters.east.cli(), clusters.west.cli());
            reserve(&clusters.west, "web", 600_000)?;
            reserve(&clusters.west, "unused", 5_000)?;
            let reserved = || -> Result<Vec<String>> {
                let all: Vec<ReservationView> = west.json(&["get", "reservations"])?;
                Ok(all.iter().map(|it| it.meta.name.to_string()).collect())
            };
            let leader = clusters.west.fleet().leader()?;
            clusters.west.member_mut(&leader)?.daemon.kill()?;
            wait::for_true("one reservation to expire", LIMIT, || Ok(reserved()? == ["web"]))?;

            east.run_line("host cordon h1")?;
            let create = "vm create web --image os --memory 128MiB --cluster auto";
            let ranking = wait::until("an offer from west", LIMIT, || {
                let ranking = east.run_line(&format!("{create} --explain"))?;
                Ok(ranking.contains("chosen").then_some(ranking))
            })?;
            ensure!(ranking.contains("cordoned"), "{ranking}");
            let created = east.run_line(create)?;
            ensure!(created.contains("running"), "{created}");
            ensure!(clusters.west.fleet().vms()?.len() == 1 && reserved()?.is_empty());
            let allocated = clusters.west.fleet().host("h1")?.allocated;
            ensure!(allocated.cpus.0 == 1, "{allocated:?}");
            let is_listed = |reachable: bool| {
                let vms: Vec<FederatedVm> = east.json(&["vm", "list", "--all-clusters"])?;
                Ok(matches!(&vms[..], [web] if web.source.reachable == reachable))
            };
            wait::for_true("the VM in the combined list", LIMIT, || is_listed(true))?;

            clusters.cut()?;
            wait::for_true("west to be unreachable", LIMIT, || is_listed(false))?;
            let hosts = east.run_line("host list --all-clusters")?;
            ensure!(hosts.contains("cordoned") && hosts.contains("unreachable"), "{hosts}");
            east.run_line("alert list --all-clusters")?;
            east.run_line("host uncordon h1")?;
            east.run_line("vm create db --image os --memory 128MiB --cluster auto")?;
            let totals: Vec<FederatedCluster> = east.json(&["peer", "overview"])?;
            ensure!(totals.iter().map(|it| it.vms).eq([1, 1]), "{totals:?}");
            Ok(())
        })
    }

    /// Reserves room for a VM with one CPU. The CLI has no command for this alone.
    fn reserve(lab: &Lab, vm: &str, ttl_ms: u32) -> Result<()> {
        let context: toml::Table = fs::read_to_string(lab.members[0].admin_context())?.parse()?;
        let token = context["token"].as_str().context("read the token")?;
        let image = lab.fleet().images()?[0].meta.id;
        let body =
            json!({ "name": vm, "spec": { "cpus": 1, "memory": 128 << 20, "image": image } });
        let (member, body) = (lab.network.subnet.member_address(1), body.to_string());
        let url = format!("https://{member}:7411/api/v1/reservations?ttl_ms={ttl_ms}");
        let curl = ["netns", "exec", lab.network.net.name(), "curl", "-fsSk", "--noproxy", "*"];
        let request = ["--oauth2-bearer", token, "--json", &body, &url];
        process::run("ip", &[&curl[..], &request].concat()).map(drop)
    }
}
