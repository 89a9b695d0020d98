//! Resolves a name, ID or unique ID prefix to a resource of any kind.

use novacron_api::ProblemCode;
use novacron_client::{Client, JsonResponse, encode};
use novacron_protocol::{Labels, Name};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{CliError, CliResult};

/// API response type of a resource kind that has its own CLI subcommand, such as `novacron vm`.
pub(crate) trait ResourceView: DeserializeOwned {
    /// Singular name of the resource kind, such as `vm`.
    const KIND: &'static str;
    /// Plural name of the resource kind as used in API paths, such as `vms`.
    const PLURAL: &'static str;
}

macro_rules! resource_views {
    ($($view:ty => $kind:literal,)*) => {$(
        impl ResourceView for $view {
            const KIND: &'static str = $kind;
            const PLURAL: &'static str = concat!($kind, "s");
        }
    )*};
}

resource_views! {
    novacron_api::host::HostView => "host",
    novacron_api::image::ImageView => "image",
    novacron_api::member::MemberView => "member",
    novacron_api::operation::OperationView => "operation",
    novacron_api::site::SiteView => "site",
    novacron_api::site_credential::SiteCredentialView => "site-credential",
    novacron_api::token::TokenView => "token",
    novacron_api::user::UserView => "user",
    novacron_api::identity::secret::SecretView => "secret",
    novacron_api::vm::VmView => "vm",
    novacron_api::federation::peer::PeerView => "peer",
    novacron_api::pool::StoragePoolView => "pool",
    novacron_api::volume::VolumeView => "volume",
    novacron_api::backup::BackupView => "backup",
    novacron_api::identity::project::ProjectView => "project",
    novacron_api::identity::access::BindingView => "binding",
    novacron_api::group::InstanceGroupView => "instance-group",
    novacron_api::federation::recovery::RecoveryPlanView => "recovery-plan",
    novacron_api::schedule::ScheduleView => "schedule",
    novacron_api::blueprint::BlueprintView => "blueprint",
    novacron_api::blueprint::GitSourceView => "git-source",
    novacron_api::import::ImportSourceView => "import-source",
    novacron_api::network::SecurityGroupView => "security-group",
}

impl ResourceView for novacron_api::import::ImportBatchView {
    const KIND: &'static str = "import-batch";
    const PLURAL: &'static str = "import-batches";
}

/// Metadata fields common to the API responses for all resource kinds.
#[derive(Debug, Deserialize)]
pub(crate) struct AnyResource {
    /// Resource ID: a JSON number for control-plane members and a string for all other resources.
    id: serde_json::Value,
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) labels: Labels,
    pub(crate) created_at: Option<novacron_protocol::UtcTime>,
}

impl AnyResource {
    pub(crate) fn id(&self) -> String {
        self.id.as_str().map_or_else(|| self.id.to_string(), str::to_owned)
    }
}

/// Maximum number of matching resources listed in the error for an ambiguous ID prefix.
const CANDIDATES_MAX: usize = 10;
/// Minimum length of an abbreviated ID in a table: the first group of a UUID.
const SHORT_ID_LEN: usize = 8;
/// Minimum number of characters in an ID prefix. Without a minimum, a short name such as `db` that
/// no longer exists could match the start of an unrelated resource's ID.
const PREFIX_LEN_MIN: usize = 4;

/// Fetches a resource by name, ID or unique ID prefix. An exact name or ID takes precedence over a
/// prefix.
pub(crate) fn find<T: ResourceView>(
    client: &Client,
    reference: &str,
) -> CliResult<JsonResponse<T>> {
    find_in(client, T::KIND, T::PLURAL, reference)
}

/// Fetches a resource by name, ID or ID prefix like [`find`], for a resource kind that is known
/// only at run time.
pub(crate) fn find_in<T: DeserializeOwned>(
    client: &Client,
    kind: &str,
    plural: &str,
    reference: &str,
) -> CliResult<JsonResponse<T>> {
    let get = |reference: &str| client.get(&format!("/{plural}/{}", encode(reference)));
    let may_be_id = reference.len() >= PREFIX_LEN_MIN
        && reference.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    if may_be_id || reference.parse::<Name>().is_ok() {
        match get(reference) {
            Err(error) if error.is(ProblemCode::NotFound) => {}
            response => return Ok(response?),
        }
    }
    // Listing all resources can be expensive, so do so only if `reference` looks like an ID prefix.
    let mut candidates: Vec<AnyResource> =
        if may_be_id { client.list(&format!("/{plural}"))?.view } else { Vec::new() };
    candidates.retain(|resource| resource.id().starts_with(reference));
    match &candidates[..] {
        [resource] => Ok(get(&resource.id())?),
        [] => Err(CliError::new(format!("{kind} `{reference}` not found"))
            .hint(format!("list them with `novacron get {plural}`"))),
        _ => {
            let cause = format!("ID prefix `{reference}` matches {} {plural}", candidates.len());
            let listed = candidates.into_iter().take(CANDIDATES_MAX);
            let fields = listed.map(|resource| (resource.id(), resource.name)).collect();
            Err(CliError::new(cause).fields(fields).hint("use a longer prefix or the name"))
        }
    }
}

/// Resolves a host's name, ID or ID prefix to its ID. For a user who may not read hosts, returns
/// `reference` unchanged, because the API also accepts a full name.
pub(crate) fn host_reference(client: &Client, reference: &str) -> CliResult<String> {
    if client.acts_in_peer() {
        return Ok(reference.to_owned());
    }
    match client.get::<AnyResource>(&format!("/hosts/{}", encode(reference))) {
        Ok(host) => Ok(host.view.id()),
        Err(error) if error.is(ProblemCode::Forbidden) => Ok(reference.to_owned()),
        Err(error) if error.is(ProblemCode::NotFound) => {
            Ok(find::<novacron_api::host::HostView>(client, reference)?.view.meta.id.to_string())
        }
        Err(error) => Err(error.into()),
    }
}

/// Pairs each item with its abbreviated ID.
pub(crate) fn with_short_ids<T, I: ToString>(items: &[T], id: fn(&T) -> I) -> Vec<(&T, String)> {
    let ids: Vec<String> = items.iter().map(|item| id(item).to_string()).collect();
    items.iter().zip(short_ids(&ids)).collect()
}

/// Abbreviates `ids` to the shortest common length that keeps them distinct.
fn short_ids(ids: &[String]) -> Vec<String> {
    let mut sorted: Vec<&String> = ids.iter().collect();
    sorted.sort_unstable();
    sorted.dedup();
    let shared =
        |pair: &[&String]| pair[0].bytes().zip(pair[1].bytes()).take_while(|(a, b)| a == b).count();
    let len = sorted.windows(2).map(|pair| shared(pair) + 1).max().unwrap_or(0);
    ids.iter().map(|id| id.chars().take(len.max(SHORT_ID_LEN)).collect()).collect()
}

#[cfg(test)]
mod tests {
    use novacron_api::Problem;
    use serde_json::json;

    use super::*;
    use crate::client::fake::{FakeAuthority, FakeResponse};

    fn resolve(reference: &str) -> CliResult<String> {
        let pools = [("0192ab00-1", "web1"), ("0192ab00-2", "web2"), ("ff0012", "0192")]
            .map(|(id, name)| json!({ "id": id, "name": name }));
        let authority = FakeAuthority::new();
        let member = authority.member(move |_, request| {
            let Some(key) = request.target.strip_prefix("/api/v1/pools/") else {
                return FakeResponse::json(200, &json!({ "items": pools }));
            };
            match pools.iter().find(|pool| pool["id"] == key || pool["name"] == key) {
                Some(pool) => FakeResponse::json(200, pool),
                None => FakeResponse::problem(&Problem::new(ProblemCode::NotFound, "not found")),
            }
        });
        let client = crate::client::connect(&authority.context(&[&member.endpoint]));
        Ok(find_in::<AnyResource>(&client, "pool", "pools", reference)?.view.id())
    }

    #[test]
    fn names_ids_and_unique_prefixes_resolve() {
        assert_eq!(resolve("web2").unwrap(), "0192ab00-2");
        assert_eq!(resolve("0192ab00-1").unwrap(), "0192ab00-1");
        assert_eq!(resolve("ff00").unwrap(), "ff0012");
    }

    #[test]
    fn name_takes_precedence_over_id_prefix() {
        assert_eq!(resolve("0192").unwrap(), "ff0012");
    }

    #[test]
    fn ambiguous_prefix_lists_the_candidates() {
        insta::assert_snapshot!(resolve("0192ab").unwrap_err().render(str::to_owned).unwrap(), @r"
        error: ID prefix `0192ab` matches 2 pools
          0192ab00-1: web1
          0192ab00-2: web2
        hint: use a longer prefix or the name
        ");
    }

    #[test]
    fn partial_names_and_short_prefixes_do_not_resolve() {
        for text in ["", "web", "web11", "ff000", "ff0"] {
            assert_eq!(resolve(text).unwrap_err().to_string(), format!("pool `{text}` not found"));
        }
    }

    #[test]
    fn short_ids_stay_distinct() {
        let short = |ids: [&str; 2]| short_ids(&ids.map(str::to_owned));
        assert_eq!(short(["0192ab00-11", "0192ab00-12"]), ["0192ab00-11", "0192ab00-12"]);
        assert_eq!(short(["0192ab00-11", "a192ab00-12"]), ["0192ab00", "a192ab00"]);
        assert_eq!(short(["0192ab00-11", "0192ab00-11"]), ["0192ab00", "0192ab00"]);
        assert!(short_ids(&[]).is_empty());
    }
}
