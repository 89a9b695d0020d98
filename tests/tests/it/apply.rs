//! Tests the CLI commands `apply`, `diff` and `apply --prune` against a real control plane and host
//! agent.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use novacron_api::volume::VolumeView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::Plan;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::wait;

const WEB: &str = "kind = 'vm'\nname = 'web'\nlabels.app = 'shop'\n[spec]\nimage = 'tiny'\n";
const OTHERS: &str = "
{kind: vm, name: db, labels: {app: shop}, spec: {image: tiny, memory: 128MiB}}
---
{kind: user, name: ann, labels: {app: shop}, spec: {role: viewer}}
---
{kind: volume, name: data, spec: {size: 16MiB, host: h1}}
";
const EXPORTED: &str = "---
{kind: vm, name: init, spec: {image: tiny, cloud_init: {user_data: '#cloud-config'}}}
---
{kind: secret, name: word, spec: {value: text}}
---
{kind: schedule, name: nightly, spec: {cron: '@yearly', selector: {}, action: {kind: backup}}}
---
kind: network
name: lan
spec:
  link: {type: nat}
  subnets: [{cidr: 10.9.0.0/24, reservations: [{address: 10.9.0.9, project: default, vm: db}]}]
";

#[test]
fn manifests_create_update_and_prune_resources() -> Result<()> {
    let plan = Plan { name: "apply".into(), members: 1, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        fleet.import_disk("tiny", &lab.guest)?;
        fleet.create("unlabelled", "tiny")?;
        let dir = lab.dir().join("manifests");
        fs::create_dir(&dir)?;
        let run = |line: &str| {
            let line = line.replace("DIR", &dir.to_string_lossy());
            fleet.cli.run(&line.split(' ').collect::<Vec<_>>())
        };

        fs::write(dir.join("web.toml"), WEB)?;
        fs::write(dir.join("others.yaml"), OTHERS)?;
        assert_eq!(run("diff -f DIR")?.matches("would be created").count(), 4);
        let created = run("apply -f DIR")?;
        assert_eq!(created.matches("is created").count(), 4, "{created}");
        assert!(created.contains("user ann is created with token nc_"), "{created}");
        assert_eq!(fleet.vm("web")?.state, VmStatus::Running);
        let repeated = run("apply -f DIR")?;
        assert_eq!(repeated.matches("is unchanged").count(), 4, "{repeated}");

        fs::write(dir.join("web.toml"), format!("{WEB}cpus = 2\n"))?;
        let others = OTHERS.replace("viewer", "operator").replace("16MiB", "32MiB");
        fs::write(dir.join("others.yaml"), others)?;
        fs::write(dir.join("host.yaml"), "{kind: host, name: h1, spec: {cordon: repairs}}")?;
        assert_eq!(run("diff -f DIR")?.matches("would be updated").count(), 4);
        assert_eq!(run("apply -f DIR")?.matches("is updated").count(), 4);
        assert_eq!(fleet.vm("web")?.spec.cpus.to_string(), "2");
        assert!(run("get user ann")?.contains("role: operator"));
        run("diff -f DIR --exit-code")?;

        fs::write(dir.join("host.yaml"), "{kind: host, name: h1}")?;
        assert!(run("apply -f DIR/host.yaml")?.contains("cordon  repairs  -"));
        fs::write(dir.join("image.yaml"), "{kind: image, name: tiny, labels: {app: shop}}")?;
        run("apply -f DIR/image.yaml")?;
        assert!(run("get images -l app=shop")?.contains("tiny"));

        assert_eq!(
            run("apply -f DIR/web.toml --prune -l app=shop")?,
            "vm web is unchanged\nvm db is deleted, keeping its disks as volumes\n\
             user ann is deleted\n"
        );
        let line = "volume create data --size 16MiB --host h1";
        let duplicate = fleet.cli.output(&line.split(' ').collect::<Vec<_>>())?;
        assert!(String::from_utf8(duplicate.stderr)?.contains("warning: several volumes"));
        let volumes: Vec<VolumeView> = fleet.cli.json(&["get", "volumes"])?;
        let id = volumes.iter().find(|it| it.name.as_str() == "data").unwrap().id.to_string();
        let ambiguous = run("volume delete data").unwrap_err().to_string();
        assert!(ambiguous.contains(&id), "{ambiguous}");
        run(&format!("volume delete {id}"))?;
        run("delete volume data")?;
        run("delete vm unlabelled")?;
        assert_eq!(fleet.vms()?.len(), 1);
        for kind in ["hosts", "images", "members", "operations", "tokens", "users", "volumes"] {
            run(&format!("get {kind} --stale"))?;
        }
        Ok(())
    })
}

#[test]
fn output_of_get_applies_without_changes() -> Result<()> {
    let plan = Plan { name: "export".into(), members: 1, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let (fleet, file) = (lab.fleet(), lab.dir().join("all.yaml"));
        let run = |line: &str| fleet.cli.run(&line.split(' ').collect::<Vec<_>>());
        let apply = |yaml: &str| {
            fs::write(&file, yaml)?;
            run(&format!("apply -f {}", file.display()))
        };
        fleet.import_disk("tiny", &lab.guest)?;
        lab.add_repository()?;
        let dependent = "{kind: vm, name: web, spec: {image: tiny, networks: [{network: new}]}}\n---\n\
             {kind: network, name: new, spec: {link: {type: nat}, subnets: [{cidr: 10.8.0.0/24}]}}\n";
        fs::write(&file, dependent)?;
        assert_eq!(
            run(&format!("diff -f {}", file.display()))?,
            "network new would be created\nvm web would be created\n"
        );
        let directory = lab.dir().join("fast");
        fs::create_dir(&directory)?;
        let backend = format!("{{kind: local-directory, path: {}}}", directory.display());
        apply(&format!(
            "{{kind: volume, name: logs, spec: {{size: 8MiB, host: h1, pool: fast}}}}\n---\n\
             {{kind: pool, name: fast, spec: {{backend: {backend}}}}}\n"
        ))?;
        assert!(run("get pool fast --used-by")?.contains("logs"));
        apply(&format!("{OTHERS}{EXPORTED}"))?;
        assert!(run("get image tiny --used-by")?.contains("db"));
        for what in [
            "vms",
            "vm db",
            "users",
            "volumes",
            "hosts",
            "images",
            "secrets",
            "networks",
            "repositories",
            "schedules",
            "projects",
        ] {
            let applied = apply(&run(&format!("get {what} -o yaml"))?)?;
            assert!(applied.lines().all(|line| line.ends_with("is unchanged")), "{applied}");
        }
        let edited = run("get vm db -o yaml")?.replace("cpus: 1", "cpus: 2");
        assert!(apply(&edited)?.starts_with("vm db is updated"));

        let refused = run("network edit lan --exclude 10.9.0.2-10.9.0.20").unwrap_err().to_string();
        assert!(refused.contains("and reserve 10.9.0.9 for VM default/db"), "{refused}");
        let edit = fleet.cli.output(&["network", "edit", "lan", "--host-label", "site=moon"])?;
        assert!(String::from_utf8(edit.stderr)?.contains("no host has the labels site=moon"));
        run("network edit lan --clear host-label")?;
        assert!(!run("network show lan")?.contains("moon"));

        run("repository key default")?;
        let refused = run("repository delete default").unwrap_err().to_string();
        assert!(refused.contains("schedule nightly of project default uses it"), "{refused}");
        run("project create other")?;
        run("repository edit default --allow other")?;
        wait::for_true("a blocked schedule", Duration::from_secs(60), || {
            Ok(run("schedule list")?.contains("blocked"))
        })?;
        assert!(run("doctor")?.contains("schedule nightly is blocked: "));
        run("repository delete default").map(drop)
    })
}
