//! `novacron project`: manages projects and their quotas.

use std::fmt::Display;
use std::str::FromStr;

use clap::{Args, Subcommand};
use novacron_api::identity::project::ProjectView;
use novacron_api::resource::ResourceManifest;
use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::identity::project::ProjectSpec;
use novacron_protocol::{ByteCount, Name};

use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::{output, resolve};

#[derive(Debug, Subcommand)]
pub(crate) enum ProjectCommand {
    /// List your projects with their usage and quotas
    List,
    /// Show a project's settings, usage and quota
    Show {
        /// Name or ID of the project
        name: String,
    },
    /// Create a project
    #[command(after_help = "Examples:
  novacron project create shop --vms 20 --cpus 64 --memory 256GiB --disk 2TiB")]
    Create {
        /// Name for the project: lower-case letters, digits and inner hyphens
        name: Name,
        #[command(flatten)]
        settings: ProjectSettings,
    },
    /// Change a project's quota or other settings
    ///
    /// A quota below the current usage stops no VM, but prevents further growth.
    #[command(after_help = "Examples:
  novacron project edit shop --memory 512GiB --vms none")]
    Edit {
        /// Name or ID of the project
        name: String,
        #[command(flatten)]
        settings: ProjectSettings,
    },
    /// Delete an empty project, with its role bindings and the API tokens limited to it
    Delete {
        /// Name or ID of the project
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ProjectSettings {
    /// Describe the project
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Limit the number of VMs
    #[arg(long, value_name = "COUNT|none")]
    vms: Option<OptionalLimit<u32>>,
    /// Limit the vCPUs of all VMs
    #[arg(long = "cpus", alias = "vcpus", value_name = "COUNT|none")]
    vcpus: Option<OptionalLimit<u32>>,
    /// Limit the memory of all VMs
    #[arg(long, value_name = "SIZE|none")]
    memory: Option<OptionalLimit<ByteCount>>,
    /// Limit the size of all disks, replicas, volumes, snapshots, images and the trash
    #[arg(long, value_name = "SIZE|none")]
    disk: Option<OptionalLimit<ByteCount>>,
    /// Limit the size of the disks in all backups
    #[arg(long, value_name = "SIZE|none")]
    backups: Option<OptionalLimit<ByteCount>>,
    /// Limit the number of volumes, snapshots, images, backups, secrets and other objects
    #[arg(long, value_name = "COUNT|none")]
    objects: Option<OptionalLimit<u32>>,
    /// Override the members' rate limit for API requests in this project
    #[arg(long, value_name = "COUNT|none")]
    requests_per_second: Option<OptionalLimit<u32>>,
    /// Encrypt the files of the project's VMs on their hosts
    #[arg(long)]
    encrypt: bool,
    /// No longer require encryption; existing files stay encrypted
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
}

/// A limit on the command line, which the word `none` removes.
#[derive(Debug, Clone, Copy)]
struct OptionalLimit<T>(Option<T>);

impl<T: FromStr> FromStr for OptionalLimit<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        (text != "none").then(|| text.parse()).transpose().map(Self)
    }
}

impl ProjectSettings {
    fn applied_to(self, mut spec: ProjectSpec) -> ProjectSpec {
        spec.description = self.description.unwrap_or(spec.description);
        spec.quota.vms = self.vms.map_or(spec.quota.vms, |limit| limit.0);
        spec.quota.vcpus = self.vcpus.map_or(spec.quota.vcpus, |limit| limit.0);
        spec.quota.memory = self.memory.map_or(spec.quota.memory, |limit| limit.0);
        spec.quota.disk = self.disk.map_or(spec.quota.disk, |limit| limit.0);
        spec.quota.backups = self.backups.map_or(spec.quota.backups, |limit| limit.0);
        spec.quota.objects = self.objects.map_or(spec.quota.objects, |limit| limit.0);
        spec.encrypt = (spec.encrypt || self.encrypt) && !self.no_encrypt;
        spec.requests_per_second =
            self.requests_per_second.map_or(spec.requests_per_second, |limit| limit.0);
        spec
    }
}

pub(crate) fn run(invocation: &Invocation, command: ProjectCommand) -> CliResult {
    let client = invocation.client()?;
    let project: JsonResponse<ProjectView> = match command {
        ProjectCommand::List => return resource::list(invocation, "", list),
        ProjectCommand::Delete { name } => {
            return resource::delete::<ProjectView>(invocation, &name);
        }
        ProjectCommand::Show { name } => resolve::find(client, &name)?,
        ProjectCommand::Create { name, settings } => {
            let spec = settings.applied_to(ProjectSpec::default());
            client.post("/projects", &ResourceManifest::new(name, spec))?
        }
        ProjectCommand::Edit { name, settings } => {
            let ProjectView { meta, spec, .. } = resolve::find::<ProjectView>(client, &name)?.view;
            let (target, spec) = (format!("/projects/{}", meta.id), settings.applied_to(spec));
            let manifest = ResourceManifest { name: meta.name, labels: meta.labels, spec };
            client.execute(&ApiRequest::replace(&target, &manifest, meta.etag))?.json()?
        }
    };
    output::warn(quota_warnings(&project.view));
    invocation.output.print(&project.value, show(invocation, &project.view))
}

fn quota_warnings(ProjectView { spec, usage, .. }: &ProjectView) -> Vec<String> {
    let warnings = [
        quota_warning("VM", usage.vms, spec.quota.vms),
        quota_warning("vCPU", usage.vcpus, spec.quota.vcpus),
        quota_warning("memory", usage.memory, spec.quota.memory),
        quota_warning("disk", usage.disk, spec.quota.disk),
        quota_warning("backup", usage.backups, spec.quota.backups),
        quota_warning("object", usage.objects, spec.quota.objects),
    ];
    warnings.into_iter().flatten().collect()
}

fn quota_warning<T: Copy + Ord + Display>(
    name: &str,
    usage: T,
    quota: Option<T>,
) -> Option<String> {
    let quota = quota.filter(|quota| *quota < usage)?;
    Some(format!("the {name} quota of {quota} is below the current usage of {usage}"))
}

fn list(invocation: &Invocation, projects: &[ProjectView]) -> String {
    let mut table = Table::new(&["NAME", ">VMS", ">VCPUS", ">MEMORY", ">DISK", "DESCRIPTION"]);
    for ProjectView { meta, spec, usage } in projects {
        table.row(vec![
            Cell::new(&meta.name),
            used(usage.vms, spec.quota.vms),
            used(usage.vcpus, spec.quota.vcpus),
            used(usage.memory, spec.quota.memory),
            used(usage.disk, spec.quota.disk),
            Cell::or_dash(Some(&spec.description)),
        ]);
    }
    invocation.output.table_or(&table, "no projects")
}

fn show(invocation: &Invocation, ProjectView { meta, spec, usage }: &ProjectView) -> String {
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&meta.name))
        .push("id", Cell::new(meta.id))
        .push("description", Cell::or_dash(Some(&spec.description)))
        .push("vms", used(usage.vms, spec.quota.vms))
        .push("vcpus", used(usage.vcpus, spec.quota.vcpus))
        .push("memory", used(usage.memory, spec.quota.memory))
        .push("disk", used(usage.disk, spec.quota.disk))
        .push("backups", used(usage.backups, spec.quota.backups))
        .push("objects", used(usage.objects, spec.quota.objects))
        .push("encryption", Cell::new(if spec.encrypt { "on" } else { "off" }))
        .push("requests per second", Cell::or_dash(spec.requests_per_second));
    invocation.output.fields(&fields)
}

/// Formats a usage with its quota, such as `3 of 20`.
fn used<T: Copy + Ord + Display>(usage: T, quota: Option<T>) -> Cell {
    let Some(quota) = quota else { return Cell::new(usage) };
    Cell::toned(format!("{usage} of {quota}"), if usage < quota { Tone::Plain } else { Tone::Warn })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quota_below_the_usage_causes_a_warning() {
        let warns = |quota| quota_warning("VM", 2, quota).is_some();
        assert_eq!([None, Some(1), Some(2)].map(warns), [false, true, false]);
    }
}
