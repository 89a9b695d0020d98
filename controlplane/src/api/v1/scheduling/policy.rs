//! Handlers for `/host-groups` and `/scheduling-policies`.

use novacron_api::scheduling::policy::{HostGroupView, SchedulingPolicyView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::store::Object;
use novacron_protocol::host::ResourceAmounts;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::scheduling::policy::{SchedulingPolicySpec, Strategy};
use novacron_protocol::{Bounded as _, ObjectId, VcpuCount};
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::ApiError;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;

pub(crate) fn host_groups() -> RouteGroup {
    all_routes::<HostGroupSpec>()
}

impl ApiKind for HostGroupSpec {
    const PLURAL: &'static str = "host-groups";
    const ACCESS: AccessKind = AccessKind::Scheduling;
    type View = HostGroupView;

    fn view(_: &Api, state: &State, group: &Object<Self>) -> HostGroupView {
        let hosts = || state.hosts_in_group(group.meta.id);
        HostGroupView {
            meta: view::meta(&group.meta),
            spec: group.spec.clone(),
            hosts: hosts().map(|_| 1).sum(),
            capacity: sum(hosts().map(|host| view::resources(host.capacity()))),
            allocated: sum(hosts().map(|host| view::allocated(&host.status.allocated))),
        }
    }
}

impl Updatable for HostGroupSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        check(input.error())?;
        *self = input;
        Ok(())
    }
}

impl Creatable for HostGroupSpec {
    fn example() -> Self {
        Self { cpu_overcommit_percent: Some(400), ..Self::default() }
    }

    fn create(id: Uuid, spec: Self) -> Result<NewObject<Self>, ApiError> {
        check(spec.error())?;
        Ok(NewObject { id: ObjectId::from_uuid(id), spec, token: None })
    }
}

pub(crate) fn policies() -> RouteGroup {
    all_routes::<SchedulingPolicySpec>().with([crud::used_by::<SchedulingPolicySpec>()])
}

impl ApiKind for SchedulingPolicySpec {
    const PLURAL: &'static str = "scheduling-policies";
    const ACCESS: AccessKind = AccessKind::Scheduling;
    type View = SchedulingPolicyView;

    fn view(_: &Api, _: &State, policy: &Object<Self>) -> SchedulingPolicyView {
        SchedulingPolicyView { meta: view::meta(&policy.meta), spec: policy.spec }
    }
}

impl Updatable for SchedulingPolicySpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        *self
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        check(input.first_breach())?;
        *self = input;
        Ok(())
    }
}

impl Creatable for SchedulingPolicySpec {
    fn example() -> Self {
        Self { strategy: Strategy::Pack, ..Self::default() }
    }

    fn create(id: Uuid, spec: Self) -> Result<NewObject<Self>, ApiError> {
        check(spec.first_breach())?;
        Ok(NewObject { id: ObjectId::from_uuid(id), spec, token: None })
    }
}

fn all_routes<S: Creatable>() -> RouteGroup {
    crud::group::<S>().with([
        crud::list::<S>(),
        crud::get::<S>(),
        crud::create::<S>(),
        crud::update::<S>(),
        crud::delete::<S>(),
    ])
}

fn check(error: Option<(String, String)>) -> Result<(), ApiError> {
    error.map_or(Ok(()), |(field, why)| Err(ApiError::invalid(&format!("/spec/{field}"), why)))
}

fn sum(amounts: impl Iterator<Item = ResourceAmounts>) -> ResourceAmounts {
    amounts.fold(ResourceAmounts::default(), |sum, it| ResourceAmounts {
        cpus: VcpuCount(sum.cpus.0.saturating_add(it.cpus.0)),
        memory: sum.memory + it.memory,
        disk: sum.disk + it.disk,
    })
}
