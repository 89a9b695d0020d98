//! Checks that a support bundle describes a real cluster without any of its secrets.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use novacron_tests::lab::cli::Cli;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use serde_json::Value;

/// Part of every secret that the test chooses.
const MARKER: &str = "s3cr3t";
const MANIFESTS: &str = "
{kind: secret, name: signing, spec: {value: value-s3cr3t}}
---
kind: vm
name: web
spec:
  image: tiny
  description: root password s3cr3t
  cloud_init: {user_data: \"#!/bin/sh\\necho s3cr3t\"}
---
kind: receiver
name: chat
spec: {target: {type: webhook, url: 'https://127.0.0.1:1/s3cr3t?t=s3cr3t'}, secret: signing}
---
kind: schedule
name: hook
spec: {cron: '@yearly', action: {kind: webhook, url: 'https://127.0.0.1:1/s3cr3t', secret: signing}}
---
kind: schedule
name: dump
spec: {cron: '@yearly', selector: {}, action: {kind: command, command: [mysqldump, -ps3cr3t]}}
---
kind: repository
name: bucket
spec:
  location: {kind: s3, url: 'https://127.0.0.1:1/bucket'}
  secrets: {access_key_id: id-s3cr3t, secret_access_key: key-s3cr3t}
";
const CONFIG: &str = "
# The old password was s3cr3t.
[raft]
tick_ms = 12
[oidc]
issuer = 'https://s3cr3t.example'
client_id = 'id-s3cr3t'
client_secret = 's3cr3t'
[secrets.vault]
address = 'https://vault.example/s3cr3t'
key = 's3cr3t'
[[telemetry.remote_write]]
url = 'https://user:s3cr3t@metrics.example'
";

/// An unpacked bundle.
struct Bundle {
    /// The content of all files.
    text: String,
    files: Vec<String>,
    missing: String,
}

fn collect(lab: &Lab, cli: &Cli, name: &str) -> Result<Bundle> {
    let (dir, socket) = (lab.dir().display(), lab.hosts[0].data().join("local.sock"));
    let line = format!(
        "support-bundle --file {dir}/{name} --config-dir {dir}/m1 --agent-socket {} \
         --log {dir}/m1/member.log --log {dir}/leaky.log",
        socket.display()
    );
    cli.run(&Vec::from_iter(line.split(' ')))?;
    let path = lab.dir().join(name);
    assert_eq!(path.metadata()?.mode() & 0o777, 0o600);
    let summary: Value = serde_json::from_str(&unpack(&path, &["novacron-support/summary.json"])?)?;
    let files = serde_json::from_value(summary["files"].clone())?;
    Ok(Bundle { text: unpack(&path, &[])?, files, missing: summary["missing"].to_string() })
}

fn unpack(archive: &Path, files: &[&str]) -> Result<String> {
    process::output(Command::new("tar").arg("-xzOf").arg(archive).args(files))
}

/// Stores secrets of each kind. Returns them, with the token of a viewer last.
fn plant_secrets(lab: &Lab) -> Result<Vec<String>> {
    let (cli, manifests) = (lab.cli(), lab.dir().join("secrets.yaml"));
    let run = |line: &str| cli.run(&Vec::from_iter(line.split(' ')));
    lab.fleet().import_disk("tiny", &lab.guest)?;
    lab.add_repository()?;
    fs::write(&manifests, MANIFESTS)?;
    run(&format!("apply -f {}", manifests.display()))?;
    // Failed deliveries leave errors in events and logs.
    assert!(run("schedule run hook").is_err() && run("alert test chat").is_err());

    let context: toml::Table = fs::read_to_string(lab.members[0].admin_context())?.parse()?;
    let mut secrets = vec![context["token"].as_str().unwrap().to_owned()];
    for line in [
        "repository key default",
        "token create --role host",
        "api-token create viewer --role viewer",
    ] {
        secrets.push(run(line)?.trim().to_owned());
    }
    let log = format!("saw {}\nAuthorization: Basic {MARKER}\n", secrets.join(" and "));
    fs::write(lab.dir().join("leaky.log"), log)?;
    let drop_ins = lab.dir().join("m1/controlplane.d");
    fs::create_dir(&drop_ins)?;
    fs::write(drop_ins.join("site.toml"), CONFIG)?;
    fs::write(drop_ins.join("broken.toml"), format!("password = {MARKER}"))?;
    fs::write(lab.dir().join("m1/oidc.secret"), MARKER)?;
    Ok(secrets)
}

#[test]
fn support_bundle_has_no_secrets_and_survives_missing_sources() -> Result<()> {
    let plan = Plan { name: "bundle".into(), members: 1, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let secrets = plant_secrets(lab)?;
        let check = |bundle: &Bundle| {
            // The end of a token is its random part.
            for secret in secrets.iter().map(|it| &it[it.len() - 20..]).chain([MARKER]) {
                let leak = bundle.text.lines().find(|line| line.contains(secret));
                assert_eq!(leak, None, "the bundle contains {secret}");
            }
            for file in ["doctor.json", "machine/agent.json", "machine/logs/2-leaky.log"] {
                assert!(bundle.files.iter().any(|it| it == file), "{file}: {}", bundle.missing);
            }
            assert!(bundle.text.contains("tick_ms = 12") && bundle.text.contains("\"web\""));
            assert!(bundle.missing.contains("broken.toml: invalid TOML in line 1"));
        };

        let full = collect(lab, &lab.cli(), "full.tar.gz")?;
        check(&full);
        assert!(!full.missing.contains("api/"), "{}", full.missing);
        assert!(full.files.contains(&"api/upgrade.json".to_owned()));
        assert!(!full.missing.contains("endpoint-"), "{}", full.missing);
        for text in ["\"bucket\"", "\"chat\"", "\"dump\"", "schedule.failed", "# TYPE novacron_"] {
            assert!(full.text.contains(text), "the bundle lacks {text}");
        }

        let before = fs::read(lab.dir().join("full.tar.gz"))?;
        let again = collect(lab, &lab.cli(), "full.tar.gz").err().unwrap().to_string();
        assert!(again.contains("File exists"), "{again}");
        assert_eq!(fs::read(lab.dir().join("full.tar.gz"))?, before);

        let admin = fs::read_to_string(lab.members[0].admin_context())?;
        let context = lab.dir().join("viewer.toml");
        fs::write(&context, admin.replace(&secrets[0], secrets.last().unwrap()))?;
        let limited = collect(lab, &lab.cli().with_context(&context), "viewer.tar.gz")?;
        check(&limited);
        assert!(limited.files.contains(&"api/vms.json".to_owned()));
        assert!(limited.missing.contains("api/receivers.json: "), "{}", limited.missing);

        lab.members[0].daemon.kill()?;
        let offline = collect(lab, &lab.cli(), "offline.tar.gz")?;
        check(&offline);
        assert!(offline.missing.contains("the rest of api/"), "{}", offline.missing);
        Ok(())
    })
}
