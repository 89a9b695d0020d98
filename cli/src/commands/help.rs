//! Headings for the long lists of commands in `--help`. clap itself prints only one list.

use std::fmt::Write as _;

use clap::Command;

/// Headings, each with the names of its commands. Daily work comes first.
type Headings = [(&'static str, &'static str)];

const ROOT: &Headings = &[
    ("Daily work", "vm image host backup operation top dashboard doctor"),
    ("Manifests and resources of any kind", "apply diff get delete"),
    ("Storage and networks", "pool volume trash repository network security-group"),
    ("Automation", "blueprint git import group schedule inventory completions"),
    ("Monitoring", "alert event metrics audit dwcp support-bundle"),
    ("Capacity", "rebalance forecast what-if usage"),
    ("Cluster", "cluster site member token upgrade ha chaos key peer recovery"),
    ("Your login", "login logout context auth"),
    ("Access control", "project user role binding api-token secret"),
];

const VM: &Headings = &[
    ("Daily work", "create list show start stop restart delete"),
    ("Guest access", "ssh port-forward console vnc exec copy screenshot metrics"),
    ("Configuration", "edit resize rebuild disk nic cdrom boot-order rename plan apply user-data"),
    ("Copies and protection", "snapshot replicate clone export recover protect unprotect"),
    ("Placement", "migrate explain estimate repin resolve-migration"),
    ("Existing VMs", "import adopt"),
    ("Power", "pause resume reset"),
];

pub(super) fn add_headings(root: Command) -> Command {
    with_headings(root, ROOT)
        .mut_subcommands(|sub| if sub.get_name() == "vm" { with_headings(sub, VM) } else { sub })
}

fn with_headings(command: Command, headings: &Headings) -> Command {
    let (bold, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let width = command.get_subcommands().map(|sub| sub.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in headings {
        let _ = writeln!(template, "\n{bold}{heading}:{bold:#}");
        for sub in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = sub.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", sub.get_name());
        }
    }
    let _ = write!(template, "\n{bold}Options:{bold:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}
