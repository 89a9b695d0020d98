//! CLI commands that work on any kind of resource, such as `novacron get` and `novacron delete`.
//!
//! The CLI asks the API which resource kinds exist. These commands therefore also work for kinds
//! that have no dedicated subcommand.

use std::collections::BTreeMap;

use novacron_api::ProblemCode;
use novacron_api::host::{HostSpec, HostView};
use novacron_api::resource::{KindInfo, ResourceManifest, ResourceVerb};
use novacron_client::{ApiRequest, Client, ClientError, JsonResponse, RawResponse, encode};
use novacron_protocol::{Labels, LogIndex};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::yaml;
use crate::resolve::{self, AnyResource, ResourceView};
use crate::sanitize;
use crate::wait::{self, Detach};

/// Maximum attempts to update a resource whose status keeps changing.
const TRIES_MAX: u32 = 8;

// Selects the projects that a list covers.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ProjectScope {
    /// Include all projects that you may read
    #[arg(short = 'A', long)]
    pub(crate) all_projects: bool,
}

impl ProjectScope {
    /// Adds the scope to the query of a list's `target`.
    pub(crate) fn apply_to(self, target: &str) -> String {
        match (self.all_projects, target.contains('?')) {
            (false, _) => target.to_owned(),
            (true, false) => format!("{target}?all_projects=true"),
            (true, true) => format!("{target}&all_projects=true"),
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// Resource kind, such as vm or user
    kind: String,
    /// Name or ID of the resource
    name: String,
    #[command(flatten)]
    detach: Detach,
}

/// Prints all fields of a resource whose kind has no layout of its own.
pub(super) fn show_fields(
    invocation: &Invocation,
    noun: &str,
    plural: &str,
    reference: &str,
) -> CliResult {
    let found = resolve::find_in::<Value>(invocation.client()?, noun, plural, reference)?.value;
    invocation.output.show(&found, || Ok(yaml::to_yaml(&found)))
}

pub(super) fn run_delete(invocation: &Invocation, args: &DeleteArgs) -> CliResult {
    let client = invocation.client()?;
    let kinds = kinds(client)?;
    let KindInfo { name: kind, plural, .. } = find_kind(&kinds, &args.kind, ResourceVerb::Delete)?;
    let resource = resolve::find_in::<AnyResource>(client, kind, plural, &args.name)?;
    let response = client.delete(&format!("/{plural}/{}", resource.view.id()))?;
    let done = Ok(format!("{kind} {} is deleted\n", resource.view.name));
    match wait::started_by(&response)? {
        Some(started) => wait::wait_or_detach(invocation, started, args.detach, |_| done),
        None => invocation.output.show(&resource.value, || done),
    }
}

/// Lists resources of type `T`, using `render` for table output. The URL query string `query` is
/// empty or starts with `?`.
pub(super) fn list<T: ResourceView>(
    invocation: &Invocation,
    query: &str,
    render: fn(&Invocation, &[T]) -> String,
) -> CliResult {
    list_in(invocation, ProjectScope { all_projects: false }, query, render)
}

/// Like [`list`], for a kind that belongs to projects.
pub(super) fn list_in<T: ResourceView>(
    invocation: &Invocation,
    scope: ProjectScope,
    query: &str,
    render: fn(&Invocation, &[T]) -> String,
) -> CliResult {
    let target = format!("/{}{query}", T::PLURAL);
    print_list(invocation, scope, &target, |resources: &[T]| render(invocation, resources))
}

/// Prints the list at `target`, with one table per project if `scope` covers all of them.
pub(crate) fn print_list<T: DeserializeOwned>(
    invocation: &Invocation,
    scope: ProjectScope,
    target: &str,
    render: impl Fn(&[T]) -> String,
) -> CliResult {
    let JsonResponse { value, view } = invocation.client()?.list::<T>(&scope.apply_to(target))?;
    invocation.output.show(&value, || {
        if !scope.all_projects || view.is_empty() {
            return Ok(render(&view));
        }
        let mut projects: BTreeMap<String, Vec<T>> = BTreeMap::new();
        for (at, resource) in view.into_iter().enumerate() {
            let project = sanitize::one_line(value[at]["project"].as_str().unwrap_or_default());
            projects.entry(project).or_default().push(resource);
        }
        let tables = projects.iter().map(|(name, all)| format!("project {name}:\n{}", render(all)));
        Ok(tables.collect::<Vec<_>>().join("\n"))
    })
}

/// Fetches a resource by name or ID and prints it, using `render` for human-readable output.
pub(super) fn show<T: ResourceView>(
    invocation: &Invocation,
    reference: &str,
    render: fn(&Invocation, &T) -> String,
) -> CliResult {
    let resource = resolve::find(invocation.client()?, reference)?;
    invocation.output.show(&resource.value, || Ok(render(invocation, &resource.view)))
}

/// Replaces the resource at `path`, which was `read` with `etag`.
///
/// The ETag also changes with the status. After a mismatch, the request is therefore sent again,
/// unless somebody else has edited the resource.
pub(crate) fn replace(
    client: &Client,
    path: &str,
    (read, mut etag): (&Value, LogIndex),
    body: &impl Serialize,
) -> CliResult<RawResponse> {
    #[derive(Deserialize)]
    struct ResourceVersion {
        etag: LogIndex,
    }
    let mut tries = 0;
    loop {
        tries += 1;
        match client.execute(&ApiRequest::replace(path, body, etag)) {
            Err(error) if error.is(ProblemCode::PreconditionFailed) && tries < TRIES_MAX => {
                let now: JsonResponse<ResourceVersion> = client.get(path)?;
                if ["name", "labels", "spec"].into_iter().any(|key| now.value[key] != read[key]) {
                    return Err(error.into());
                }
                etag = now.view.etag;
            }
            response => return Ok(response?),
        }
    }
}

/// Deletes a resource by name or ID. Use only for resource kinds that the API deletes immediately,
/// without a long-running operation.
pub(super) fn delete<T: ResourceView>(invocation: &Invocation, reference: &str) -> CliResult {
    let client = invocation.client()?;
    let JsonResponse { value, view } =
        resolve::find_in::<AnyResource>(client, T::KIND, T::PLURAL, reference)?;
    client.delete(&format!("/{}/{}", T::PLURAL, view.id()))?;
    invocation.output.print(&value, format!("{} {} is deleted\n", T::KIND, view.name))
}

/// Fetches the resource kinds that the API supports, in dependency order: each kind follows the
/// kinds that it refers to.
pub(crate) fn kinds(client: &Client) -> Result<Vec<KindInfo>, ClientError> {
    Ok(client.get("/kinds")?.view)
}

/// Looks up a resource kind by its singular or plural name. Fails unless the kind supports `verb`.
pub(crate) fn find_kind<'a>(
    kinds: &'a [KindInfo],
    name: &str,
    verb: ResourceVerb,
) -> CliResult<&'a KindInfo> {
    let supported = kinds.iter().filter(|kind| kind.verbs.contains(&verb));
    supported.clone().find(|kind| kind.name == name || kind.plural == name).ok_or_else(|| {
        let names: Vec<&str> = supported.map(|kind| kind.name.as_str()).collect();
        CliError::new(format!("this command does not support the resource kind `{name}`"))
            .hint(format!("use one of: {}", names.join(", ")))
    })
}

/// Lists the resources of `kind` that have all `labels`, given as `KEY=VALUE`.
pub(super) fn select(
    client: &Client,
    kind: &KindInfo,
    labels: &[String],
) -> Result<JsonResponse<Vec<AnyResource>>, ClientError> {
    let query = query(labels.iter().map(|label| ("label", label.as_str())));
    client.list(&format!("/{}{query}", kind.plural))
}

/// Builds a URL query string with its leading `?`. Returns an empty string if there are no
/// parameters.
pub(crate) fn query<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let pairs = parameters.into_iter().map(|(key, value)| format!("&{key}={}", encode(value)));
    pairs.collect::<String>().replacen('&', "?", 1)
}

/// Adds the label of `site` to the `KEY=VALUE` arguments that select hosts.
pub(super) fn with_site(labels: &[String], site: Option<&novacron_protocol::Name>) -> Vec<String> {
    labels.iter().cloned().chain(site.map(|site| format!("site={site}"))).collect()
}

/// Validates one `KEY=VALUE` argument.
pub(super) fn parse_label(text: &str) -> Result<String, String> {
    Labels::from_pairs([text]).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// Applies `change` to the spec of `host`. The ETag also changes with the host's status, so after a
/// mismatch the change is applied again to the latest spec, which keeps concurrent edits.
pub(super) fn edit_host_spec(
    client: &Client,
    host: &str,
    change: impl Fn(&HostView, &mut HostSpec) -> CliResult,
) -> CliResult<JsonResponse<HostView>> {
    let mut tries = 0;
    loop {
        let host = resolve::find::<HostView>(client, host)?.view;
        let mut spec = host.spec.clone();
        change(&host, &mut spec)?;
        let meta = host.meta;
        let target = format!("/hosts/{}", meta.id);
        let manifest = ResourceManifest::new(meta.name, spec);
        tries += 1;
        match client.execute(&ApiRequest::replace(&target, &manifest, meta.etag)) {
            Err(error) if error.is(ProblemCode::PreconditionFailed) && tries < TRIES_MAX => {}
            response => return Ok(response?.json()?),
        }
    }
}
