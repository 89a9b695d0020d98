//! `novacron apply` changes resources to match their manifest files. `novacron diff` previews those
//! changes.
//!
//! Resources are created or updated one at a time, with dependencies first: for example, images
//! before VMs. `--prune` then deletes resources that have no manifest, in the reverse order. The
//! command stops at the first error and is safe to run again.

use std::collections::BTreeSet;
use std::path::PathBuf;

use novacron_api::ProblemCode;
use novacron_api::resource::{KindInfo, ResourceVerb, SpecChange, UpdatePlan};
use novacron_client::{ApiRequest, Client, ClientError, RawResponse};
use novacron_manifest::Manifest;
use novacron_protocol::group::GROUP_LABEL;
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::{Labels, Name};
use serde::Serialize;
use serde_json::{Value, json};

use super::resource::{self, parse_label};
use super::storage::pool;
use super::vm;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::resolve::{self, AnyResource};
use crate::wait;

pub(super) const AFTER_HELP: &str = "\
Examples:
  novacron diff -f fleet/
  novacron apply -f web1.toml -f users.yaml
  novacron apply -f shop/ --prune --label app=shop

A TOML file holds one manifest. A YAML file can hold several, separated by `---`:

  kind: vm
  name: web1
  labels: {app: shop}
  spec: {image: debian, cpus: 2, memory: 2GiB}

The spec replaces the current one, so omitted fields return to their defaults: an omitted
data disk is detached, and a host without `cordon` is uncordoned, which cancels its drain.
With -o json, each resource's result is printed on its own line.";

#[derive(Debug, clap::Args)]
pub(crate) struct ApplyArgs {
    /// Read manifests from this TOML or YAML file, or recursively from this directory (repeatable)
    #[arg(short, long, value_name = "FILE|DIR", required = true)]
    file: Vec<PathBuf>,
    /// Delete resources that match --label but have no manifest. VM disks are kept as volumes;
    /// hosts, images, volumes and the instances of groups are never pruned
    #[arg(long, requires = "label")]
    prune: bool,
    /// Prune only resources with this label (repeatable; all must match)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label, requires = "prune")]
    label: Vec<String>,
}

/// What `novacron apply` does to one resource to make it match the manifest files.
#[derive(Debug, Serialize)]
#[serde(tag = "action", rename_all = "lowercase")]
enum ApplyAction {
    /// Creates the resource. For a new user, `token` is the API token, which the API returns only
    /// once.
    Create {
        token: Option<String>,
    },
    Update {
        changes: Vec<SpecChange>,
    },
    Delete {
        keep_disks: bool,
    },
    Unchanged,
}

struct Applier<'a> {
    invocation: &'a Invocation,
    client: &'a Client,
    dry_run: bool,
    differs: bool,
    /// The kind and name of each resource that a dry run would have created.
    uncreated: Vec<(String, Name)>,
}

/// Applies the manifests, or only prints the actions if `dry_run` is set. Returns whether any
/// resource differed from its manifest.
pub(super) fn run(invocation: &Invocation, args: &ApplyArgs, dry_run: bool) -> CliResult<bool> {
    let client = invocation.client()?;
    let kinds = resource::kinds(client)?;
    let mut manifests = load(&args.file, &kinds)?;
    check_project(&manifests, invocation.project()?.as_ref())?;
    let mut applier =
        Applier { invocation, client, dry_run, differs: false, uncreated: Vec::new() };
    let verb = if dry_run { "diff" } else { "apply" };
    for kind in &kinds {
        for manifest in manifests.iter_mut().filter(|manifest| manifest.kind == kind.name) {
            let context = format!("cannot {verb} {} {}", kind.name, manifest.name);
            let action = applier.apply(kind, manifest).map_err(|error| error.context(&context))?;
            if dry_run && matches!(action, ApplyAction::Create { .. }) {
                applier.uncreated.push((kind.name.clone(), manifest.name.clone()));
            }
            applier.report(kind, manifest.name.as_str(), &action)?;
        }
    }
    if args.prune {
        // Prune only resource kinds that a manifest could recreate, so skip hosts and members. Also
        // skip images and volumes, because their data may exist nowhere else.
        let verbs = [ResourceVerb::Create, ResourceVerb::Update, ResourceVerb::Delete];
        for kind in kinds.iter().rev().filter(|kind| verbs.iter().all(|v| kind.verbs.contains(v))) {
            if !matches!(kind.name.as_str(), "image" | "volume") {
                applier.prune(kind, &args.label, &manifests)?;
            }
        }
    }
    Ok(applier.differs)
}

/// Reads all manifests up front, so that a malformed file cannot cause a partial apply.
fn load(paths: &[PathBuf], kinds: &[KindInfo]) -> CliResult<Vec<Manifest>> {
    let mut manifests = Vec::new();
    for path in paths {
        let found = novacron_manifest::load(path)?;
        // Reject a path without manifests. Otherwise a mistyped path would make `--prune` delete
        // every resource that matches `--label`.
        if found.is_empty() {
            return Err(CliError::new(format!("no manifests found in {}", path.display())));
        }
        manifests.extend(found);
    }
    let mut seen = BTreeSet::new();
    for Manifest { kind, name, .. } in &mut manifests {
        *kind = resource::find_kind(kinds, kind, ResourceVerb::Update)?.name.clone();
        if !seen.insert((&*kind, &*name)) {
            return Err(CliError::new(format!("{kind} {name} is defined more than once")));
        }
    }
    Ok(manifests)
}

/// Refuses resources that were exported from another project, which would be created a second time.
/// Cluster resources have the default project, so it is accepted everywhere.
fn check_project(manifests: &[Manifest], selected: Option<&Name>) -> CliResult {
    for Manifest { kind, name, exported_from, .. } in manifests {
        let project = exported_from.as_ref().and_then(unless_default);
        if let Some(project) = project.filter(|it| Some(it) != selected) {
            return Err(CliError::new(format!("{kind} {name} is from project {project}"))
                .hint(format!("add `--project {project}`")));
        }
    }
    Ok(())
}

impl Applier<'_> {
    fn apply(&self, kind: &KindInfo, manifest: &mut Manifest) -> CliResult<ApplyAction> {
        let current =
            self.client.get::<AnyResource>(&format!("/{}/{}", kind.plural, manifest.name));
        let old = current.as_ref().map_or(&Value::Null, |it| &it.value["spec"]);
        if let Some((spec, old)) = manifest.vm_spec(old) {
            vm::complete_spec(self.client, spec, old)?;
        } else if kind.name == "image" && manifest.spec.is_empty() {
            // The user may omit the spec of an image, because its only field is the image's ID.
            // Fill in the ID of the existing image with this name.
            let name = manifest.name.as_str();
            let image = resolve::find_in::<AnyResource>(self.client, "image", "images", name)?;
            manifest.spec.insert("manifest".to_owned(), image.view.id().into());
        }
        let can_create = kind.verbs.contains(&ResourceVerb::Create);
        match current {
            Err(error) if can_create && error.is(ProblemCode::NotFound) => {
                self.create(kind, manifest)
            }
            current => self.update(&format!("/{}/{}", kind.plural, current?.view.id()), manifest),
        }
    }

    fn create(&self, kind: &KindInfo, manifest: &Manifest) -> CliResult<ApplyAction> {
        let query = if self.dry_run { "?dry_run=true" } else { "" };
        let request = ApiRequest::post_json(&format!("/{}{query}", kind.plural), manifest);
        let response = match self.client.execute(&request) {
            Err(error) if self.lacks_uncreated(manifest, &error) => {
                return Ok(ApplyAction::Create { token: None });
            }
            response => response?,
        };
        self.wait(&response)?;
        if kind.name == "pool" && !self.dry_run {
            pool::await_check(self.client, response.json()?)?;
        }
        let body = response.json::<Value>()?.value;
        let warnings = body["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
        crate::output::warn(warnings.map(|text| format!("{}: {text}", manifest.name)));
        let token = body["token"].as_str().map(str::to_owned);
        Ok(ApplyAction::Create { token: token.filter(|_| !self.dry_run) })
    }

    fn update(&self, path: &str, manifest: &Manifest) -> CliResult<ApplyAction> {
        // Let the server compare the manifest with the current spec in a dry run, because the
        // server knows each field's default and unit.
        let UpdatePlan { changes, warnings } =
            match self.client.put(&format!("{path}?dry_run=true"), manifest) {
                Err(error) if self.lacks_uncreated(manifest, &error) => {
                    return Ok(ApplyAction::Update { changes: Vec::new() });
                }
                plan => plan?.view,
            };
        crate::output::warn(warnings.iter().map(|text| format!("{}: {text}", manifest.name)));
        if changes.is_empty() {
            return Ok(ApplyAction::Unchanged);
        }
        if !self.dry_run {
            self.wait(&self.client.execute(&ApiRequest::put_json(path, manifest))?)?;
        }
        Ok(ApplyAction::Update { changes })
    }

    /// Whether a dry run failed because `manifest` refers to a resource that `apply` would create
    /// first. Warns if so, because the server has not checked the rest of the manifest.
    fn lacks_uncreated(&self, manifest: &Manifest, error: &ClientError) -> bool {
        let lacking = manifest.find_lacking(&error.to_string(), &self.uncreated);
        let Some((kind, name)) = lacking else { return false };
        crate::output::warn([format!(
            "{} {} is fully checked only once {kind} {name} exists",
            manifest.kind, manifest.name
        )]);
        true
    }

    fn prune(&mut self, kind: &KindInfo, labels: &[String], manifests: &[Manifest]) -> CliResult {
        let selector = Labels::from_pairs(labels.iter().map(String::as_str))
            .map_err(|error| CliError::new(format!("--label: {error}")))?;
        let selected = match resource::select(self.client, kind, labels) {
            // Skip resource kinds that the caller may not list, so that an operator without access
            // to users can still prune VMs.
            Err(error) if error.is(ProblemCode::Forbidden) => return Ok(()),
            selected => selected?.view,
        };
        // Keep the disks of pruned VMs, because `--label` can match VMs unintentionally, such as
        // clones that inherited the labels.
        let keep_disks = kind.name == "vm";
        let query = if keep_disks { "?keep_disks=true" } else { "" };
        for resource in selected {
            let name = resource.name.as_str();
            // An instance has no manifest of its own; its group removes it.
            let is_instance = kind.name == "vm" && resource.labels.value(GROUP_LABEL).is_some();
            let is_wanted = is_instance
                || manifests.iter().any(|m| m.kind == kind.name && m.name.as_str() == name);
            // The server has already filtered by label. Check the labels again, because deletion is
            // irreversible.
            if is_wanted || selector.first_missing_in(&resource.labels).is_some() {
                continue;
            }
            if !self.dry_run {
                let path = format!("/{}/{}{query}", kind.plural, resource.id());
                self.wait(&self.client.delete(&path)?)?;
            }
            self.report(kind, name, &ApplyAction::Delete { keep_disks })?;
        }
        Ok(())
    }

    /// Waits for the operation that a request started, if any.
    fn wait(&self, response: &RawResponse) -> CliResult {
        let Some(operation) = wait::started_by(response)? else { return Ok(()) };
        wait::ensure_done(&wait::until_end(self.client, operation)?.view)
    }

    fn report(&mut self, kind: &KindInfo, name: &str, action: &ApplyAction) -> CliResult {
        self.differs |= !matches!(action, ApplyAction::Unchanged);
        let mut value = json!(action);
        (value["kind"], value["name"]) = (json!(kind.name), json!(name));
        let is = if self.dry_run { "would be" } else { "is" };
        let text = match action {
            ApplyAction::Create { token: Some(token) } => {
                format!("is created with token {token}\n")
            }
            ApplyAction::Create { token: None } => format!("{is} created\n"),
            ApplyAction::Update { changes } if changes.is_empty() => format!("{is} updated\n"),
            ApplyAction::Update { changes } => {
                let table = vm::change_table(changes).render(self.invocation.output.colour);
                format!("{is} updated\n  {}\n", table.trim_end().replace('\n', "\n  "))
            }
            ApplyAction::Delete { keep_disks: true } => {
                format!("{is} deleted, keeping its disks as volumes\n")
            }
            ApplyAction::Delete { keep_disks: false } => format!("{is} deleted\n"),
            ApplyAction::Unchanged => "is unchanged\n".to_owned(),
        };
        self.invocation.output.item(&value, || format!("{} {name} {text}", kind.name))
    }
}
