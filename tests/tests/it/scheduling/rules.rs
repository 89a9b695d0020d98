//! Tests placement rules, taints, host groups and policies through the CLI.

use std::fs;

use anyhow::Result;
use novacron_tests::lab::Plan;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};

const MANIFESTS: &str = "
{kind: scheduling-policy, name: batch, spec: {strategy: pack, weights: {siblings: 0}}}
---
{kind: host-group, name: all, spec: {cpu_overcommit_percent: 800}}
";

#[test]
fn vm_waits_until_a_host_meets_its_rules() -> Result<()> {
    let plan = Plan { name: "rules".into(), members: 1, hosts: 2, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        fleet.import_disk("tiny", &lab.guest)?;
        let run = |line: &str| fleet.cli.run(&line.split(' ').collect::<Vec<_>>());
        let file = lab.dir().join("scheduling.yaml");
        fs::write(&file, MANIFESTS)?;
        fleet.cli.run(&["apply", "-f", &file.to_string_lossy()])?;
        assert!(run("get host-groups")?.contains("CPU 800 %"));
        assert!(run("get scheduling-policies")?.contains("siblings=0"));

        assert_eq!(run("host taint h1 team=ml")?, "taints of h1: team=ml\n");
        let options = "--image tiny --label app=db --anti-affinity app=db --policy batch";
        run(&format!("vm create db-1 {options}"))?;
        assert!(run("vm show db-1")?.contains("anti-affinity app=db by host; policy batch"));
        let operation = run(&format!("vm create db-2 {options} --detach"))?;
        let reasons = run("vm explain db-2")?;
        assert!(reasons.contains("taint team=ml") && reasons.contains("VM db-1 is"), "{reasons}");

        run("host untaint h1 team")?;
        run(&format!("operation wait {}", operation.trim()))?;
        assert_eq!(fleet.vm("db-2")?.host.unwrap().name.as_str(), "h1");
        Ok(())
    })
}
