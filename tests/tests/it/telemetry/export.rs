//! Export to a real Prometheus and VictoriaMetrics, and the shipped rules and dashboards.

mod integrations {
    use std::time::Duration;
    use std::{env, fs, thread};

    use anyhow::{Context as _, Result, ensure};
    use novacron_protocol::metrics::query::QueryResult;
    use novacron_tests::lab::monitoring::{MonitoringServer, promtool};
    use novacron_tests::lab::network::member_address;
    use novacron_tests::lab::{Lab, process};
    use novacron_tests::wait;
    use serde_json::{Value, json};

    use crate::telemetry::fixture::{kill_agent_and_read_spool, replace_disk, with_lab};

    const LIMIT: Duration = Duration::from_secs(180);
    const MONITORING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/monitoring");

    #[test]
    fn shipped_rules_pass_their_tests() -> Result<()> {
        let mut command = promtool()?;
        process::output(command.current_dir(MONITORING).args(["test", "rules", "rules-test.yml"]))
            .map(drop)
    }

    #[test]
    fn scrape_fills_every_dashboard_and_victoria_metrics_accepts_otlp() -> Result<()> {
        with_lab("scrape", |lab| {
            let victoria = MonitoringServer::victoria_metrics(&["-search.latencyOffset=1s"])?;
            add_receiver(
                lab,
                "otlp_metrics",
                &format!("{}/opentelemetry/v1/metrics", victoria.url()),
            )?;
            let prometheus = MonitoringServer::prometheus(&scrape_config(lab)?, &[])?;
            lab.fleet().import_disk("tiny", &lab.guest)?;
            lab.fleet().create("web", "tiny")?;

            wait_for_data(&prometheus, "sum(up) == 4")?;
            for server in [&prometheus, &victoria] {
                wait_for_data(server, r#"novacron_vm_cpus{vm="web",project="default"} >= 1"#)?;
                wait_for_data(
                    server,
                    r#"rate(novacron_host_cpu_seconds_total{host="h1"}[1m]) > 0"#,
                )?;
            }
            for name in ["cluster", "hosts", "vms"] {
                let mut text = fs::read_to_string(format!("{MONITORING}/grafana-{name}.json"))?;
                for (variable, value) in [
                    ("$__rate_interval", "1m"),
                    ("$site", ".*"),
                    ("$host", "h1"),
                    ("$project", "default"),
                    ("$vm", "web"),
                ] {
                    text = text.replace(variable, value);
                }
                let dashboard: Value = serde_json::from_str(&text)?;
                for panel in dashboard["panels"].as_array().context("no panels")? {
                    for target in panel["targets"].as_array().context("no targets")? {
                        wait_for_data(&prometheus, target["expr"].as_str().context("no query")?)?;
                    }
                }
            }
            // The rule tests supply their own series, so they cannot notice a renamed metric.
            let rules = fs::read_to_string(format!("{MONITORING}/rules.yml"))?;
            let words = rules.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
            words
                .filter(|it| it.starts_with("novacron_"))
                .try_for_each(|it| wait_for_data(&prometheus, it))
        })
    }

    /// `NOVACRON_CUTOFF_S` sets the duration of the link cut.
    #[test]
    fn remote_write_has_no_gap_after_a_cut_crashes_and_lost_disks() -> Result<()> {
        let cut_s: u64 = env::var("NOVACRON_CUTOFF_S").map_or(Ok(20), |text| text.parse())?;
        with_lab("rwrite", |lab| {
            let prometheus = MonitoringServer::prometheus("{}", &[])?;
            add_receiver(lab, "remote_write", &format!("{}/api/v1/write", prometheus.url()))?;
            let start_s = wait::until("the first sample", LIMIT, || {
                Ok(received_s(&prometheus)?.first().copied())
            })?;

            lab.network.cut(1)?;
            let cut_at_s = now_s(&prometheus)?;
            thread::sleep(Duration::from_secs(cut_s));
            let cut = cut_at_s + 1..now_s(&prometheus)?;
            lab.hosts[0].agent.kill()?;
            lab.hosts[0].agent.start()?;
            lab.members.iter_mut().try_for_each(|member| member.daemon.kill())?;
            lab.members.iter_mut().try_for_each(|member| member.daemon.start())?;
            lab.network.heal(1)?;
            wait_until_equal(lab, &prometheus, start_s)?;
            ensure!(received_s(&prometheus)?.iter().any(|at| cut.contains(at)), "no back-fill");

            // Any of the members may be the one that exports the host.
            for index in 0..lab.members.len() {
                lab.members[index].daemon.kill()?;
                wait_until_equal(lab, &prometheus, start_s)?;
                replace_disk(lab, index, 1)?;
                wait_until_equal(lab, &prometheus, start_s)?;
            }

            // A row that the history and Prometheus both lack would still be in the spool.
            let received = received_s(&prometheus)?;
            let range = start_s..=*received.last().context("no samples")?;
            let spooled = kill_agent_and_read_spool(lab)?.into_iter().map(|at| at / 1000);
            let spooled: Vec<u64> = spooled.filter(|at| range.contains(at)).collect();
            ensure!(received == spooled, "received {received:?}, spooled {spooled:?}");
            let back_filled = received.iter().filter(|at| cut.contains(*at)).count();
            println!("{} rows in {range:?} s, {back_filled} of them in the cut", received.len());
            Ok(())
        })
    }

    fn add_receiver(lab: &mut Lab, kind: &str, url: &str) -> Result<()> {
        for member in &mut lab.members {
            member.append_config(&format!(
                "[[telemetry.{kind}]]\nname = \"main\"\nurl = \"{url}\"\n"
            ))?;
            member.daemon.kill()?;
            member.daemon.start()?;
        }
        lab.fleet().wait_complete(lab.plan.members, lab.plan.hosts, LIMIT)
    }

    /// Returns a Prometheus configuration in JSON, which is valid YAML.
    fn scrape_config(lab: &Lab) -> Result<String> {
        let context: toml::Table = fs::read_to_string(lab.members[0].admin_context())?.parse()?;
        let authorization = json!({ "credentials": context["token"].as_str() });
        let tls = json!({ "ca": context["ca_pem"].as_str() });
        let url = format!("https://{}:7411/api/v1/metrics/targets", member_address(1));
        let job = json!({
            "job_name": "novacron", "scrape_interval": "3s",
            "authorization": authorization, "tls_config": tls,
            "http_sd_configs": [{
                "url": url, "refresh_interval": "3s",
                "authorization": authorization, "tls_config": tls,
            }],
        });
        Ok(json!({ "scrape_configs": [job] }).to_string())
    }

    fn query(server: &MonitoringServer, expression: &str) -> Result<Value> {
        Ok(server.get("/api/v1/query", &[("query", expression)])?["data"]["result"].clone())
    }

    fn wait_for_data(server: &MonitoringServer, expression: &str) -> Result<()> {
        wait::for_true(expression, LIMIT, || Ok(query(server, expression)?[0].is_object()))
    }

    fn now_s(prometheus: &MonitoringServer) -> Result<u64> {
        Ok(query(prometheus, "time()")?[0].as_f64().context("no time")? as u64)
    }

    /// Returns the times of the host's samples in Prometheus, which are whole seconds.
    fn received_s(prometheus: &MonitoringServer) -> Result<Vec<u64>> {
        let series = query(prometheus, "novacron_host_cpus[1h]")?;
        ensure!(series[1].is_null(), "the host has several series: {series}");
        let samples = series[0]["values"].as_array().context("no samples")?;
        Ok(samples.iter().filter_map(|it| it[0].as_f64()).map(|at| at as u64).collect())
    }

    /// Waits until Prometheus has exactly the samples of the history, from `start_s` to this call.
    fn wait_until_equal(lab: &Lab, prometheus: &MonitoringServer, start_s: u64) -> Result<()> {
        let end_s = now_s(prometheus)?;
        wait::for_true("Prometheus to equal the history", LIMIT, || {
            let mut received = received_s(prometheus)?;
            ensure!(received.last() > Some(&end_s), "export has not caught up: {received:?}");
            let args = [
                "metrics",
                "query",
                "novacron_host_cpus",
                "--since=1h",
                "--step=1s",
                "--window=1s",
            ];
            let history: QueryResult = lab.cli().json(&args)?;
            let points =
                history.times_ms.iter().zip(&history.series.first().context("no history")?.values);
            let mut stored: Vec<u64> =
                points.filter_map(|(at, it)| it.map(|_| at / 1000)).collect();
            for times in [&mut received, &mut stored] {
                times.retain(|at| (start_s..=end_s).contains(at));
            }
            ensure!(received == stored, "received {received:?}, stored {stored:?}");
            Ok(true)
        })
    }
}
