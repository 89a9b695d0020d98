//! `novacron host label` and `novacron host projects`: decide which VMs and keys a host gets.

use std::collections::BTreeMap;

use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::{Labels, Name};

use crate::commands::resource::edit_host_spec;
use crate::commands::scheduling::rules::joined;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub(crate) struct LabelArgs {
    /// Name or ID of the host
    host: String,
    /// Labels to set; the host keeps its others
    #[arg(value_name = "KEY=VALUE", required_unless_present_any = ["remove", "reported"])]
    labels: Vec<String>,
    /// Remove the label with this key; repeat for more
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
    /// Also set the labels that the host's agent reports, except `site`. Review them in `host show` first
    #[arg(long)]
    reported: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProjectsArgs {
    /// Name or ID of the host
    host: String,
    /// Projects to reserve the host for
    #[arg(value_name = "PROJECT", required_unless_present = "all")]
    projects: Vec<Name>,
    /// Open the host to all projects
    #[arg(long, conflicts_with = "projects")]
    all: bool,
}

pub(super) fn label(invocation: &Invocation, args: &LabelArgs) -> CliResult {
    let invalid = |error| CliError::new(format!("invalid labels: {error}"));
    let new = Labels::from_pairs(args.labels.iter().map(String::as_str)).map_err(invalid)?;
    if new.value(SITE_LABEL).is_some() || args.remove.iter().any(|key| key == SITE_LABEL) {
        return Err(CliError::new("cannot change the label `site`; use `novacron host move`"));
    }
    let host = edit_host_spec(invocation.client()?, &args.host, |host, spec| {
        let mut labels = BTreeMap::from(host.meta.labels.clone());
        if let Some(key) = args.remove.iter().find(|key| labels.remove(*key).is_none()) {
            return Err(CliError::new(format!("host {} has no label {key}", host.meta.name)));
        }
        if args.reported {
            labels.extend(BTreeMap::from(host.reported_labels.clone()));
        }
        labels.extend(BTreeMap::from(new.clone()));
        labels.remove(SITE_LABEL);
        spec.labels = Some(Labels::parse(labels).map_err(invalid)?);
        Ok(())
    })?;
    let meta = &host.view.meta;
    let text = match meta.labels.is_empty() {
        true => format!("{} has no labels\n", meta.name),
        false => format!("{} has the labels {}\n", meta.name, meta.labels),
    };
    invocation.output.print(&host.value, text)
}

pub(super) fn projects(invocation: &Invocation, args: &ProjectsArgs) -> CliResult {
    let host = edit_host_spec(invocation.client()?, &args.host, |_, spec| {
        spec.projects = Some(args.projects.clone());
        Ok(())
    })?;
    let name = &host.view.meta.name;
    let text = match joined(&args.projects) {
        Some(projects) => format!("{name} is reserved for {projects}\n"),
        None => format!("{name} is open to all projects\n"),
    };
    invocation.output.print(&host.value, text)
}
