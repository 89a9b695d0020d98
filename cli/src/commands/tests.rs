//! Tests of argument parsing, help texts and shell completion.

#[cfg(test)]
mod flows;
#[cfg(test)]
mod generic;
#[cfg(test)]
mod reference;

use super::*;

#[test]
fn the_command_line_is_consistent() {
    CommandLine::command().debug_assert();
}

#[test]
fn documented_command_lines_parse() {
    for line in [
        "token create --role host --ttl 1h --uses 1",
        "token list",
        "token revoke 01",
        "user create ann --role viewer",
        "user list",
        "user edit ann --no-role --add-group a --remove-group b",
        "login --api-token --context prod",
        "context add prod https://a:1 https://b:1 --ca-file ca.pem --project web",
        "auth totp disable --user ann",
        "api-token create deploy --user ci --project web --role operator --ttl 90d",
        "user delete ann",
        "role create support --allow read,connect:vms --allow read:events,operations",
        "binding create ann-admin --role admin --user ann",
        "binding create ops --role operator --group oidc:ops --cluster-wide",
        "auth can-i write host-bridges",
        "dwcp status",
        "dwcp status h1",
        "member list",
        "member health",
        "member remove 2",
        "member add",
        "member add --replace m2 --ttl 2h --wait",
        "member transfer",
        "member transfer m2",
        "member autopilot",
        "member autopilot --remove-dead-after 1d",
        "member autopilot --off",
        "host list",
        "host show h1",
        "host cordon h1",
        "host uncordon h1",
        "host drain h1 --dry-run",
        "host drain h1 --reason disks --parallel 4 --partial --detach",
        "host maintenance h1",
        "host maintenance h1 --end",
        "host remove h1",
        "host remove h1 --lost",
        "host confirm-down h1 --all",
        "host bmc h1 --redfish 192.168.12.22 --system 1 --user admin --insecure",
        "host bmc h1 --remove",
        "host power cycle h1 --force",
        "host fence h1",
        "site edit shop-12 --ups ups@192.168.12.5 --ups-delay 5m",
        "ha status",
        "ha disarm --reason work",
        "ha arm",
        "host metrics h1",
        "image import tiny --disk a.qcow2",
        "image import tiny --kernel k --initrd i --cmdline console=ttyS0",
        "image list",
        "image show tiny",
        "image delete tiny",
        "vm create web1 --image tiny --cpus 2 --memory 512MiB --disk 1GiB --label a=b --label c=d \
         --host-label zone=x --stopped --detach",
        "vm create -f vm.toml --dry-run",
        "vm edit web1 -f vm.toml --dry-run",
        "vm plan -f vm.toml",
        "vm resize web1 --cpus 2 --memory 1GiB --disk 9GiB",
        "vm clone web1 web2",
        "vm clone web1 web2 --stopped --detach",
        "vm list",
        "vm show web1",
        "vm start web1",
        "vm stop web1 --force",
        "vm restart web1 --force",
        "vm stop web1 --within 2m",
        "vm shutdown web1",
        "vm pause web1",
        "vm resume web1",
        "vm reset web1",
        "vm snapshot create web1 before",
        "vm snapshot list web1",
        "vm snapshot revert web1 before",
        "vm snapshot delete web1 before",
        "vm disk list web1",
        "vm disk attach web1 data --size 1GiB --pool fast --bus scsi",
        "vm disk attach web1 data --volume web2-data",
        "vm disk detach web1 data --detach",
        "vm disk resize web1 data 2GiB",
        "vm delete web1",
        "vm delete web1 --keep-disks",
        "volume list --host h1",
        "volume create data --size 1GiB --host h1 --pool fast",
        "volume resize data 2GiB",
        "volume delete data",
        "vm explain web1",
        "vm metrics web1",
        "vm metrics web1 --since 7d --until 2026-03-01T12:00:00Z",
        "top --match host=h1 --by disk-write",
        "metrics list",
        "vm console web1",
        "vm console web1 --tail 4096 --raw",
        "vm vnc web1 --port 5901",
        "operation list",
        "operation show 01",
        "operation wait 01",
        "operation cancel 01",
        "event list --follow --audit --after 7",
        "cluster status",
        "cluster backup --without-images --key-file k lab.backup",
        "cluster backup -",
        "cluster verify lab.backup",
        "doctor",
        "completions bash",
    ] {
        let words = ["novacron"].into_iter().chain(line.split_whitespace());
        let words = words.chain(["-o", "json", "--config", "c.toml", "--endpoint", "https://a:1"]);
        if let Err(error) = CommandLine::try_parse_from(words) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn invalid_arguments_are_usage_errors() {
    for line in [
        "vm create Web1 --image tiny",
        "vm create web1",
        "vm create web1 --image tiny --memory lots",
        "vm resize web1",
        "apply",
        "apply -f dir --prune",
        "apply -f dir -l a=b",
        "vm clone web1",
        "vm clone web1 ../web2",
        "vm disk attach web1 data",
        "vm disk attach web1 ../data --size 1GiB",
        "vm disk attach web1 data --size 1GiB --bus floppy",
        "volume create data --size lots --host h1",
        "vm stop web1 --force --within 1m",
        "host drain h1 --parallel 0",
        "host maintenance h1 --end --partial",
        "vm create web1 --image tiny --label novalue",
        "vm console web1 --tail 1GiB",
        "image import tiny",
        "image import tiny --initrd i",
        "image import tiny --disk d --cmdline x",
        "token create --role host --ttl soon",
        "token create --role host --ttl 31d",
        "token create --role host --uses 0",
        "token create",
        "member autopilot --remove-dead-after 5s",
        "member autopilot --remove-dead-after 1d --off",
        "user create ann --role king",
        "user create ci --service --password",
        "user edit ann",
        "context use ../prod",
        "role create support --allow vms",
        "role create support --allow read:host-bridges",
        "binding create ops --role admin",
        "binding create ops --role admin --user ann --group ops",
        "auth can-i write",
        "event list --after x",
        "top --limit 0",
        "top --match h1",
        "metrics query load --function median",
        "vm list --endpoint http://a:1",
    ] {
        let words = ["novacron"].into_iter().chain(line.split_whitespace());
        let error = CommandLine::try_parse_from(words).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn completions_know_the_nouns() {
    let mut script = Vec::new();
    clap_complete::generate(Shell::Bash, &mut CommandLine::command(), "novacron", &mut script);
    let script = String::from_utf8(script).unwrap();
    for word in ["operation", "explain", "--detach", "completions"] {
        assert!(script.contains(word), "{word}");
    }
}

#[test]
fn help_lists_every_command_under_one_heading() {
    let root = definition();
    for mut command in [root.find_subcommand("vm").unwrap().clone(), root] {
        let help = command.render_help().to_string();
        assert!(help.contains("\nDaily work:\n"), "{help}");
        for name in
            command.get_subcommands().map(clap::Command::get_name).filter(|name| *name != "help")
        {
            assert_eq!(help.matches(&format!("\n  {name}  ")).count(), 1, "{name}");
        }
    }
}

#[test]
fn all_kinds_use_the_same_verbs_and_short_flags() {
    let mut pending = vec![(String::new(), definition())];
    while let Some((parent, command)) = pending.pop() {
        let path = format!("{parent} {}", command.get_name());
        assert!(
            !["update", "set", "remove", "get"].contains(&command.get_name())
                || parent == " novacron",
            "{path}"
        );
        for argument in command.get_arguments() {
            if let Some(long @ ("label" | "file")) = argument.get_long() {
                assert_eq!(argument.get_short(), long.chars().next(), "{path} --{long}");
            }
        }
        pending.extend(command.get_subcommands().map(|sub| (path.clone(), sub.clone())));
    }
}

#[test]
fn earlier_spellings_still_parse() {
    for line in [
        "role update support --allow read:vms",
        "secret update db -f value",
        "rebalance set --parallel 2",
        "peer add west --projects shop",
        "peer set west --role viewer",
        "peer remove west",
        "host remove h1",
        "member remove m1",
        "token revoke 01",
        "api-token revoke ci",
        "context add prod",
        "project edit shop --vcpus 4",
        "repository edit vault --allow shop",
    ] {
        let words = ["novacron"].into_iter().chain(line.split_whitespace());
        assert!(CommandLine::try_parse_from(words).is_ok(), "{line}");
    }
}
