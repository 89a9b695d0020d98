//! `novacron repository create` and `update`.

use std::path::PathBuf;

use novacron_api::repository::RepositoryView;
use novacron_protocol::Name;
use novacron_protocol::backup::repository::{RepositoryLocation, RepositorySettings};
use novacron_repository::RepositoryKey;
use serde_json::json;

use crate::commands::backup::location::{LocationArgs, credentials, read_text};
use crate::commands::cluster::recovery;
use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{output, resolve, wait};

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Name of the repository
    name: Name,
    #[command(flatten)]
    location: LocationArgs,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EditArgs {
    /// Name or ID of the repository
    repository: String,
    /// Use this path or URL, after you have moved the repository's data there
    #[arg(long)]
    location: Option<String>,
    /// Replace the S3 credentials with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long)]
    new_credentials: bool,
    /// Allow all projects
    #[arg(long, conflicts_with = "allow")]
    allow_all: bool,
    /// Make hosts go through a member again, which only lets them add backups
    #[arg(long, conflicts_with = "direct")]
    no_direct: bool,
    /// Run maintenance on the leader again
    #[arg(long, conflicts_with = "host")]
    no_host: bool,
    /// Let the hosts of all sites use the repository again
    #[arg(long, conflicts_with = "only_site")]
    all_sites: bool,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Debug, clap::Args)]
struct SettingsArgs {
    /// Open an existing repository with the key in this file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Use the repository for backups that name none
    #[arg(long)]
    default: bool,
    /// Allow only these projects
    #[arg(long = "allow-project", alias = "allow", value_name = "PROJECT", value_delimiter = ',')]
    allow: Vec<Name>,
    /// Run maintenance on this host, because the members cannot reach the repository
    #[arg(long)]
    host: Option<Name>,
    /// Encrypt control-plane backups with this age public key
    #[arg(long, value_name = "KEY")]
    control_plane_key: Option<String>,
    /// Protect each backup with S3 Object Lock for this many days; nobody can shorten a lock
    #[arg(long, value_name = "DAYS")]
    lock_days: Option<u32>,
    /// Let only the hosts of this site use and maintain the repository
    #[arg(long, value_name = "SITE", conflicts_with = "default")]
    only_site: Option<Name>,
    /// Name the S3 server's site, whose bandwidth cap then does not apply
    #[arg(long)]
    site: Option<Name>,
    /// Verify all backups at this interval instead of weekly; 0 for never
    #[arg(long, value_name = "DAYS")]
    verify_days: Option<u32>,
    /// Let new backups take part in retention only after this many hours [default: 24]
    #[arg(long, value_name = "HOURS")]
    min_age_hours: Option<u32>,
    /// Let hosts open the location themselves, which works without members but lets them delete backups
    #[arg(long)]
    direct: bool,
    /// Keep the newest N backups of each VM
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,
    /// Keep the last backup of each of N days
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Keep the last backup of each of N weeks
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Keep the last backup of each of N months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Keep the last backup of each of N years
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,
}

impl SettingsArgs {
    fn apply(self, mut spec: RepositorySettings) -> CliResult<RepositorySettings> {
        if let RepositoryLocation::S3 { lock_days, site, .. } = &mut spec.location {
            *lock_days = self.lock_days.unwrap_or(*lock_days);
            *site = self.site.or(site.take());
        } else if self.lock_days.is_some() || self.site.is_some() {
            return Err(CliError::new("--lock-days and --site apply only to S3 repositories"));
        }
        if let Some(path) = &self.key_file {
            // Parsing keeps a recovery key from being sent to the cluster.
            let key = read_text(path)?
                .parse::<RepositoryKey>()
                .map_err(|it| CliError::new(it.to_string()))?;
            spec.secrets.get_or_insert_default().key = Some(key.to_hex());
        }
        if !self.allow.is_empty() {
            spec.projects = self.allow;
        }
        spec.default |= self.default;
        spec.direct |= self.direct;
        spec.min_age_hours = self.min_age_hours.or(spec.min_age_hours);
        spec.host = self.host.or(spec.host);
        spec.site = self.only_site.or(spec.site);
        spec.control_plane_key = self.control_plane_key.or(spec.control_plane_key);
        spec.verify_days = self.verify_days.or(spec.verify_days);
        let keep = &mut spec.retention;
        keep.last = self.keep_last.unwrap_or(keep.last);
        keep.daily = self.keep_daily.unwrap_or(keep.daily);
        keep.weekly = self.keep_weekly.unwrap_or(keep.weekly);
        keep.monthly = self.keep_monthly.unwrap_or(keep.monthly);
        keep.yearly = self.keep_yearly.unwrap_or(keep.yearly);
        Ok(spec)
    }
}

pub(super) fn create(invocation: &Invocation, mut args: CreateArgs) -> CliResult {
    let (client, name) = (invocation.client()?, args.name);
    let (location, mut secrets) = args.location.resolve()?;
    if let Some(file) = args.settings.key_file.take() {
        secrets.key = Some(args.location.key(&file)?.to_hex());
    }
    let spec = RepositorySettings { secrets: Some(secrets), ..RepositorySettings::new(location) };
    let body = json!({ "name": name, "spec": args.settings.apply(spec)? });
    // The operation of the first check has the repository's id.
    let id = client.post::<RepositoryView>("/repositories", &body)?.view.meta.id;
    let check = wait::until_end(client, client.get(&format!("/operations/{id}"))?)?;
    wait::ensure_done(&check.view).map_err(|error| {
        error.hint(format!(
            "fix the cause and run `novacron repository check {name}`, or run `novacron \
             repository delete {name}`"
        ))
    })?;
    let created = client.get::<RepositoryView>(&format!("/repositories/{id}"))?;
    let text = format!("repository {name} is ready, with {} backup(s)\n", created.view.backups);
    invocation.output.print(&created.value, text)?;
    let has_recovery_key = || recovery::find(client).is_some_and(|recovery| recovery.has_key);
    if !created.view.key_exported && !has_recovery_key() {
        output::note(&format!("keep its key outside the cluster: novacron repository key {name}"));
    }
    Ok(())
}

pub(super) fn edit(invocation: &Invocation, args: EditArgs) -> CliResult {
    let client = invocation.client()?;
    let found = resolve::find::<RepositoryView>(client, &args.repository)?;
    let RepositoryView { meta, mut spec, .. } = found.view;
    if let Some(new) = args.location {
        let (RepositoryLocation::Directory { path: old } | RepositoryLocation::S3 { url: old, .. }) =
            &mut spec.location;
        *old = new;
    }
    spec.secrets = args.new_credentials.then(credentials).transpose()?;
    spec.direct &= !args.no_direct;
    spec.host.take_if(|_| args.no_host);
    spec.site.take_if(|_| args.all_sites);
    spec.projects.retain(|_| !args.allow_all);
    let spec = args.settings.apply(spec)?;
    let body = json!({ "name": meta.name, "labels": meta.labels, "spec": spec });
    let path = format!("/repositories/{}", meta.id);
    let response = resource::replace(client, &path, (&found.value, meta.etag), &body)?;
    let text = format!("repository {} is updated\n", meta.name);
    invocation.output.print(&response.json::<RepositoryView>()?.value, text)
}
