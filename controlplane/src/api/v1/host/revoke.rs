//! Handler for `/hosts/{host}/revoke`.

use novacron_api::host::{ExposedObject, HostRevocation};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::resources::Kind;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::resources::pool::StoragePoolSpec;
use novacron_controlplane_core::resources::site_credential::SiteCredentialSpec;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_protocol::identity::access::Verb;
use novacron_protocol::vm::VmSpec;

use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::v1::view;

/// Lock a host out at once, and list the resources exposed to it.
///
/// The members and the hosts that work with it close its sessions and refuse all its certificates.
/// Its site's backup keys are rotated. Its HA VMs fail over as in a network partition.
/// It keeps its other VMs, and can rejoin with a new
/// token. Repeating the request returns the list again.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/revoke",
    responses((status = 200, description = "The host and its exposed resources", body = HostRevocation)))]
pub(super) async fn revoke(ctx: RequestContext) -> ApiResult {
    let change = ctx.change_target::<HostSpec>(|host| HostCommand::Revoke { host }.into()).await?;
    let (state, mut exposed, mut omitted) = (&change.state, Vec::new(), 0);
    let host = ctx.find::<HostSpec>(state)?;
    for &id in &host.status.exposed {
        let Some(object) = describe(state, id) else { continue };
        match ctx.caller.may(state, Verb::Read, id.kind().access(), object.project.as_ref()) {
            true => exposed.push(object),
            false => omitted += 1,
        }
    }
    let host = view::host(state, host);
    Ok(ApiResponse::ok(&HostRevocation { host, exposed, omitted }).after(state))
}

/// Returns `None` if the object has been deleted.
fn describe(state: &State, id: ResourceId) -> Option<ExposedObject> {
    match id {
        ResourceId::Repository(id) => advise::<RepositorySpec>(
            state,
            id,
            match state.repository(id)?.spec.is_scoped {
                true => {
                    "the host had direct access: change the storage's credentials, or remove the host from its export"
                }
                false => {
                    "the host had its key, which cannot change: sync the backups to a new repository, and change the storage's credentials"
                }
            },
        ),
        ResourceId::Pool(id) => advise::<StoragePoolSpec>(
            state,
            id,
            "change its Ceph key, or remove the host from its export",
        ),
        ResourceId::Host(id) => advise::<HostSpec>(
            state,
            id,
            "change the password of its BMC, then run `novacron host bmc`",
        ),
        ResourceId::Secret(id) => {
            advise::<SecretSpec>(state, id, "replace the cloud credentials in it")
        }
        ResourceId::SiteCredential(id) => {
            advise::<SiteCredentialSpec>(state, id, "delete it, and issue a new one")
        }
        ResourceId::Token(id) => {
            advise::<TokenSpec>(state, id, "delete it: it admits further hosts")
        }
        ResourceId::Vm(id) => {
            advise::<VmSpec>(state, id, "change the passwords and keys in its disks and user-data")
        }
        _ => None,
    }
}

fn advise<S: Kind>(state: &State, id: S::Id, advice: &str) -> Option<ExposedObject> {
    let object = state.store::<S>().get(id)?;
    Some(ExposedObject {
        kind: S::KIND.to_string(),
        project: S::project(object).cloned(),
        name: if S::IS_NAMED { object.meta.name.to_string() } else { id.to_string() },
        advice: advice.to_owned(),
    })
}
