//! Checks that the daemons accept the example configuration files in `packaging`. Also generates
//! the configuration reference from those files. Compiled into the integration test binary of
//! `novacron-tests`.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use novacron_tests::lab::binaries::{Binaries, workspace};
use toml::Table;

const DAEMONS: [&str; 2] = ["controlplane", "agent"];
const INTRODUCTION: &str = "\
# Configuration reference

<!-- Generated from packaging/*.toml. Run the tests with UPDATE_DOCS=1 to update it. -->

Each daemon reads its TOML file, then the drop-ins in the matching `.d` directory (such as
`/etc/novacron/agent.d/*.toml`) in name order, then the environment. Later sources override single keys:
`NOVACRON_RAFT__TICK_MS=20` sets `raft.tick_ms`. An unknown key is an error. Validate a configuration with the
daemon's `config check` command, and restart the daemon to apply it. `NOVACRON_LOG` sets the log level, and
`NOVACRON_LOG_FORMAT=json` selects JSON logs.

The value shown is the default, unless the description calls it an example.
";

fn shipped(daemon: &str) -> String {
    fs::read_to_string(workspace().join(format!("packaging/{daemon}.toml"))).unwrap()
}

/// Returns the daemon's example configuration file, with every `#key = value` and `#[section]` line
/// uncommented.
fn uncommented(daemon: &str) -> String {
    let enable = |line: &str| {
        let setting = line.strip_prefix('#').filter(|rest| !rest.starts_with(' '));
        format!("{}\n", setting.unwrap_or(line))
    };
    shipped(daemon).lines().map(enable).collect()
}

/// Runs the daemon's `config check` on `text`, with `variables` as its whole environment.
fn check(daemon: &str, text: &str, variables: &[(&str, &str)]) -> Result<(), String> {
    let binaries = Binaries::obtain().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("example.toml");
    fs::write(&path, text).unwrap();
    let mut command =
        Command::new(if daemon == "agent" { binaries.agent } else { binaries.member });
    command.args(["config", "check", "--config"]).arg(path);
    let output = command.env_clear().envs(variables.iter().copied()).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

#[test]
fn examples_are_valid_as_shipped_and_uncommented() {
    let name = ("NOVACRON_NAME", "node-1");
    let cluster = ("NOVACRON_ADVERTISE", "192.0.2.11:7410");
    let api = ("NOVACRON_API_ADVERTISE", "192.0.2.11:7411");
    check("controlplane", &shipped("controlplane"), &[name, cluster, api]).unwrap();
    check("agent", &shipped("agent"), &[name]).unwrap();
    for daemon in DAEMONS {
        check(daemon, &uncommented(daemon), &[]).unwrap();
    }
}

#[test]
fn examples_document_every_key() {
    for daemon in DAEMONS {
        let text = uncommented(daemon);
        let root: Table = text.parse().unwrap();
        let sections = text.lines().filter_map(|line| line.strip_prefix('[')?.strip_suffix(']'));
        let sections = sections.map(|name| {
            let table = name.split('.').fold(&root, |table, key| table[key].as_table().unwrap());
            (format!("{}__", name.replace('.', "__")), table)
        });
        for (prefix, table) in sections.chain([(String::new(), &root)]) {
            // To learn the valid keys of a configuration section, set an unknown key. The daemon's
            // error message lists the valid ones.
            let variable = format!("NOVACRON_{prefix}unknown").to_uppercase();
            let error = check(daemon, &text, &[(&variable, "1")]).unwrap_err();
            let expected = error.split_once("expected").unwrap().1.lines().next().unwrap();
            let valid: BTreeSet<&str> = expected.split('`').skip(1).step_by(2).collect();
            assert_eq!(valid, table.keys().map(String::as_str).collect(), "{daemon}.toml");
        }
    }
}

#[test]
fn configuration_reference_is_current() {
    const TABLE: &str = "| key | value | description |\n|---|---|---|\n";
    let mut page = INTRODUCTION.to_owned();
    for daemon in DAEMONS {
        page += &format!("\n## `/etc/novacron/{daemon}.toml`\n\n{TABLE}");
        let text = uncommented(daemon);
        let mut comment = Vec::new();
        for line in text.lines() {
            if let Some(words) = line.strip_prefix("# ") {
                comment.push(words);
                continue;
            }
            let description = std::mem::take(&mut comment).join(" ");
            if let Some((key, value)) = line.split_once(" = ") {
                assert!(!description.is_empty(), "{daemon}.toml has no comment for {key}");
                page += &format!("| `{key}` | `{value}` | {description} |\n");
            } else if line.starts_with('[') {
                page += &format!("\n### `{line}`\n\n{description}\n\n{TABLE}");
            }
        }
    }
    let path = workspace().join("docs/reference/configuration.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == page, "run this test with UPDATE_DOCS=1");
}
