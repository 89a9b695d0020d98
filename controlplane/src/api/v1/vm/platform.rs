//! The pinned hardware of VMs, and warnings about the hosts' firmware.

use novacron_api::vm::VmView;
use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::VmId;
use novacron_protocol::host::SecureBootKeys;
use novacron_protocol::vm::VmSpec;

use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::v1::view;

/// Pin a VM to the machine version and CPU that the cluster's hosts share now.
///
/// The change takes effect at the VM's next start. A CPU model or machine version that the spec names
/// is kept.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/repin",
    responses((status = 200, description = "The VM with its new pin", body = VmView)))]
pub(super) async fn repin(ctx: RequestContext) -> ApiResult {
    let expected = ctx.expected;
    let change = ctx.change_target::<VmSpec>(|vm| VmCommand::Repin { vm, expected }.into()).await?;
    let Outcome::Stored(ResourceId::Vm(id)) = change.outcome else {
        return Err(ApiError::internal("a repin returned no VM"));
    };
    Ok(ApiResponse::ok(&view::vm(&change.state, change.state.store::<VmSpec>().require(id)?)))
}

/// Warns if a new Secure Boot VM may get its certificates from a host that has only outdated ones.
pub(super) fn secure_boot_warning(state: &State, id: VmId) -> Option<String> {
    let vm = state.vm(id).filter(|vm| vm.spec.platform().secure_boot)?;
    let keys = SecureBootKeys::Microsoft2011;
    let host = state.hosts().find(|host| {
        host.platform().is_some_and(|platform| platform.secure_boot == Some(keys))
            && vm.spec.host_labels.first_missing_on_host(&host.meta.labels).is_none()
    })?;
    Some(format!("the firmware of {host} has only {keys}; {}", SecureBootKeys::OUTDATED_HINT))
}
