//! `novacron site`: manages sites, and shows which failures they would survive.

mod credential;
mod uplink;

use novacron_api::resource::ResourceManifest;
use novacron_api::site::SiteView;
use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::network::address::{Cidr, IpParseError};
use novacron_protocol::power::UpsSettings;
use novacron_protocol::scheduling::rebalance::DailyWindow;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::site::status::{HostLossTolerance, SiteHealth};
use novacron_protocol::storage::encryption::SiteEncryption;
use novacron_protocol::{Labels, Millis, Name};

use crate::commands::blueprint::VariableArgs;
use crate::commands::host::power::parse_address;
use crate::commands::resource::{self, parse_label};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::resolve;

const NUT_PORT: u16 = 3493;
const UPS_DELAY: Millis = Millis(120_000);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum SiteCommand {
    /// Create a site, such as a shop, whose hosts fail over among themselves
    #[command(after_help = "Examples:
  novacron site create shop-12 --time-zone Europe/Oslo --window 01:00-05:00 -l region=north
  novacron token create --role host --site shop-12 --uses 2")]
    Create {
        /// Name of the new site
        name: Name,
        #[command(flatten)]
        settings: SiteSettings,
    },
    /// Change a site's settings; a repeatable option replaces the whole list
    Edit {
        /// Name or ID of the site
        site: String,
        #[command(flatten)]
        settings: SiteSettings,
        /// Remove the maintenance windows
        #[arg(long, conflicts_with = "windows")]
        no_windows: bool,
        /// Remove the bandwidth caps
        #[arg(long, conflicts_with = "link_caps")]
        no_link_caps: bool,
        /// Stop watching the UPS
        #[arg(long, conflicts_with_all = ["ups", "ups_delay"])]
        no_ups: bool,
    },
    /// List sites, those with a problem first
    List,
    /// Show a site's hosts, and which failures it would survive now
    Show {
        /// Name or ID of the site
        site: String,
    },
    /// Show the transfers on a site's uplink, when they will end, and the month's traffic
    Uplink {
        /// Name or ID of the site
        site: String,
    },
    /// Delete a site that has no hosts, and revoke its join tokens and credentials
    Delete {
        /// Name or ID of the site
        site: String,
    },
    /// Manage the credentials with which people on site work while it is cut off
    #[command(subcommand)]
    Credential(credential::CredentialCommand),
}

#[derive(Debug, clap::Args)]
pub(crate) struct SiteSettings {
    /// Describe the site
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Add a label (repeatable)
    #[arg(short = 'l', long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<String>,
    /// Set the IANA time zone of the windows and caps [default: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Upgrade, roll out and rebalance only in this local period, such as 22:00-06:00 (repeatable)
    #[arg(long = "window", value_name = "FROM-TO")]
    windows: Vec<DailyWindow>,
    /// Limit the uplink's bandwidth, as in 'mon-fri 08:00-18:00 2Mbit/s; else 20Mbit/s'
    #[arg(long, value_name = "CAPS")]
    link_caps: Option<String>,
    /// Send as little as possible over the uplink; give it a budget with `--link-caps 2GB/month`
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    metered: Option<bool>,
    /// Restart a host's HA VMs elsewhere after it has been silent for this long [default: 5s]
    #[arg(long, value_name = "DURATION")]
    lease: Option<Millis>,
    /// Give the other hosts this long to boot after a power cut [default: 2m]
    #[arg(long, value_name = "DURATION")]
    startup_grace: Option<Millis>,
    /// Shut the hosts down before this UPS of a NUT server is empty, as in ups@192.168.12.5
    #[arg(long, value_name = "NAME@ADDRESS")]
    ups: Option<String>,
    /// Shut down after this long on battery, or earlier if the battery is low [default: 2m]
    #[arg(long, value_name = "DURATION")]
    ups_delay: Option<Millis>,
    /// Encrypt all VMs; with `strict`, a host boots only with another host or the control plane
    #[arg(long, value_name = "off|on|strict")]
    encryption: Option<SiteEncryption>,
    /// Migrate between the site's hosts over this subnet
    #[arg(long, value_name = "CIDR|none", value_parser = parse_subnet)]
    migration_network: Option<OptionalSubnet>,
    /// Replicate between the site's hosts over this subnet
    #[arg(long, value_name = "CIDR|none", value_parser = parse_subnet)]
    replication_network: Option<OptionalSubnet>,
    #[command(flatten)]
    variables: VariableArgs,
}

/// An alias, so that clap takes it for one value.
type OptionalSubnet = Option<Cidr>;

fn parse_subnet(text: &str) -> Result<OptionalSubnet, IpParseError> {
    (text != "none").then(|| text.parse()).transpose()
}

impl SiteSettings {
    fn apply(self, manifest: &mut ResourceManifest<SiteSpec>) -> CliResult {
        let spec = &mut manifest.spec;
        self.variables.apply(&mut spec.variables)?;
        if !self.labels.is_empty() {
            manifest.labels = Labels::from_pairs(self.labels.iter().map(String::as_str))
                .map_err(|error| CliError::new(format!("invalid --label: {error}")))?;
        }
        if !self.windows.is_empty() {
            spec.maintenance_windows = self.windows;
        }
        spec.description = self.description.unwrap_or(spec.description.clone());
        spec.time_zone = self.time_zone.unwrap_or(spec.time_zone.clone());
        spec.encryption = self.encryption.unwrap_or(spec.encryption);
        spec.migration_network = self.migration_network.unwrap_or(spec.migration_network);
        spec.replication_network = self.replication_network.unwrap_or(spec.replication_network);
        spec.metered = self.metered.unwrap_or(spec.metered);
        spec.link_caps = self.link_caps.or(spec.link_caps.take());
        spec.failover.lease = self.lease.unwrap_or(spec.failover.lease);
        spec.failover.startup_grace = self.startup_grace.unwrap_or(spec.failover.startup_grace);
        let delay = self.ups_delay.or(spec.ups.as_ref().map(|ups| ups.delay)).unwrap_or(UPS_DELAY);
        match (&self.ups, spec.ups.as_mut()) {
            (Some(text), _) => spec.ups = Some(parse_ups(text, delay)?),
            (None, Some(ups)) => ups.delay = delay,
            (None, None) if self.ups_delay.is_some() => {
                return Err(CliError::new("cannot set --ups-delay: the site has no UPS"));
            }
            (None, None) => {}
        }
        Ok(())
    }
}

fn parse_ups(text: &str, delay: Millis) -> CliResult<UpsSettings> {
    let invalid =
        || CliError::new("invalid --ups: expected NAME@ADDRESS, such as ups@192.168.12.5");
    let (name, address) = text.split_once('@').ok_or_else(invalid)?;
    let name = name.parse().map_err(|_| invalid())?;
    Ok(UpsSettings { name, address: parse_address(address, NUT_PORT)?, delay })
}

pub(crate) fn run(invocation: &Invocation, command: SiteCommand) -> CliResult {
    let client = invocation.client()?;
    let report = |site: JsonResponse<SiteView>, verb: &str| {
        invocation.output.print(&site.value, format!("site {} is {verb}\n", site.view.meta.name))
    };
    match command {
        SiteCommand::Create { name, settings } => {
            let mut manifest =
                ResourceManifest { name, labels: Labels::default(), spec: SiteSpec::default() };
            settings.apply(&mut manifest)?;
            report(client.post("/sites", &manifest)?, "created")
        }
        SiteCommand::Edit { site, settings, no_windows, no_link_caps, no_ups } => {
            let SiteView { meta, mut spec, .. } = resolve::find::<SiteView>(client, &site)?.view;
            spec.maintenance_windows.retain(|_| !no_windows);
            spec.link_caps.take_if(|_| no_link_caps);
            spec.ups.take_if(|_| no_ups);
            let mut manifest = ResourceManifest { name: meta.name, labels: meta.labels, spec };
            settings.apply(&mut manifest)?;
            let request = ApiRequest::replace(&format!("/sites/{}", meta.id), &manifest, meta.etag);
            report(client.execute(&request)?.json()?, "updated")
        }
        SiteCommand::Credential(command) => credential::run(invocation, command),
        SiteCommand::Uplink { site } => uplink::show(invocation, &site),
        SiteCommand::List => resource::list(invocation, "", list),
        SiteCommand::Show { site } => resource::show(invocation, &site, show),
        SiteCommand::Delete { site } => {
            let site = resolve::find::<SiteView>(client, &site)?;
            client.delete(&format!("/sites/{}", site.view.meta.id))?;
            report(site, "deleted")
        }
    }
}

fn health(health: SiteHealth) -> Cell {
    match health {
        SiteHealth::Unreachable => Cell::toned(health, Tone::Bad),
        SiteHealth::Degraded => Cell::toned(health, Tone::Warn),
        SiteHealth::Healthy => Cell::toned(health, Tone::Good),
        SiteHealth::Empty => Cell::dim(health),
    }
}

fn tolerance(health: SiteHealth, tolerance: HostLossTolerance) -> Cell {
    match tolerance {
        // The control plane cannot tell what a site that it does not reach would survive.
        _ if health == SiteHealth::Unreachable => Cell::dim("unknown"),
        HostLossTolerance::No => Cell::toned("no", Tone::Warn),
        HostLossTolerance::WithUplink => Cell::new("yes, while the uplink is up"),
        HostLossTolerance::WithUplinkOrBmc => {
            Cell::new("yes, while the uplink is up or if its BMC says that it is off")
        }
        HostLossTolerance::Always => Cell::new("yes"),
        HostLossTolerance::NoHaVms => Cell::dim("no HA VMs"),
    }
}

fn list(invocation: &Invocation, sites: &[SiteView]) -> String {
    let mut table =
        Table::new(&["NAME", "HEALTH", ">HOSTS", ">VMS", ">HA VMS", "SURVIVES A HOST'S LOSS"]);
    let mut sites = Vec::from_iter(sites);
    sites.sort_by_key(|site| (site.status.health, &site.meta.name));
    for SiteView { meta, status, .. } in sites {
        table.row(vec![
            Cell::new(&meta.name),
            health(status.health),
            Cell::new(format!("{}/{}", status.connected, status.host_count)),
            Cell::new(status.vms),
            Cell::new(status.ha_vms),
            tolerance(status.health, status.survives_host_loss),
        ]);
    }
    invocation.output.table_or(&table, "no sites; create one with `novacron site create`")
}

fn show(invocation: &Invocation, SiteView { meta, spec, status }: &SiteView) -> String {
    let windows = Vec::from_iter(spec.maintenance_windows.iter().map(ToString::to_string));
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&meta.name))
        .push("description", Cell::or_dash(Some(&spec.description).filter(|it| !it.is_empty())))
        .push("labels", Cell::or_dash(Some(&meta.labels).filter(|it| !it.is_empty())))
        .push("health", health(status.health))
        .push("survives a host's loss", tolerance(status.health, status.survives_host_loss))
        .push("time zone", Cell::new(&spec.time_zone))
        .push(
            "maintenance windows",
            Cell::or_dash(Some(windows.join(", ")).filter(|it| !it.is_empty())),
        )
        .push("link caps", Cell::or_dash(spec.link_caps.as_ref()))
        .push("lease", Cell::new(spec.failover.lease))
        .push("startup grace", Cell::new(spec.failover.startup_grace));
    if spec.metered {
        fields.push("uplink", Cell::new("metered"));
    }
    if let Some(subnet) = spec.migration_network {
        fields.push("migration network", Cell::new(subnet));
    }
    if let Some(subnet) = spec.replication_network {
        fields.push("replication network", Cell::new(subnet));
    }
    if spec.encryption != SiteEncryption::Off {
        fields.push("encryption", Cell::new(spec.encryption));
    }
    if !spec.variables.is_empty() {
        fields.push("variables", Cell::new(VariableArgs::describe(&spec.variables)));
    }
    if let Some(ups) = &spec.ups {
        fields.push("UPS", Cell::new(format!("{ups}; shutdown after {} on battery", ups.delay)));
    }
    let mut table =
        Table::new(&["HOST", "STATE", ">VMS", ">HA VMS", "VOTERS ON ITS LEASE", "PROBLEM"]);
    for host in &status.hosts {
        let witness = host.has_witness.then_some("control plane");
        let voters = Vec::from_iter(host.voters.iter().map(Name::as_str).chain(witness));
        let kind = if host.is_witness { " (witness)" } else { "" };
        table.row(vec![
            Cell::new(&host.name),
            Cell::new(format!("{}{kind}", host.connectivity)),
            Cell::new(host.vms),
            Cell::new(host.ha_vms),
            Cell::or_dash(Some(voters.join(", ")).filter(|it| !it.is_empty())),
            Cell::or_dash(host.problem.as_ref()),
        ]);
    }
    let hint =
        format!("no hosts; add some with `novacron token create --role host --site {}`", meta.name);
    format!("{}\n{}", invocation.output.fields(&fields), invocation.output.table_or(&table, &hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerance_of_an_unreachable_site_is_unknown() {
        let cell = |health| tolerance(health, HostLossTolerance::No);
        assert_eq!(cell(SiteHealth::Unreachable), Cell::dim("unknown"));
        assert_eq!(cell(SiteHealth::Degraded), Cell::toned("no", Tone::Warn));
    }
}
