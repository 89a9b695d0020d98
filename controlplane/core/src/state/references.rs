//! The table of references between resources.
//!
//! Delete protection, "used by" and the order in which manifests are applied all come from it.

use novacron_protocol::Name;
use novacron_protocol::network::NetworkSpec;
use novacron_protocol::schedule::ScheduleAction;
use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::vm::{TargetState, VmSpec};

use super::State;
use crate::resources::backup::catalog::Backup;
use crate::resources::backup::schedule::Schedule;
use crate::resources::identity::access::Subject;
use crate::resources::vm::Vm;
use crate::resources::{Kind, ResourceId, ResourceKind};
use crate::store::{Object, Spec, Store};

/// A way in which resources of one kind refer to those of another.
#[derive(Debug)]
pub struct Reference {
    pub from: ResourceKind,
    pub to: ResourceKind,
    pub on_delete: OnDelete,
    users: fn(&ReferenceTarget<'_>) -> Vec<ResourceSummary>,
}

/// The effect of a reference on the deletion of its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDelete {
    /// The deletion is refused.
    Refuse,
    /// The target's own rules delete the referring resource too.
    Cascade,
    /// The reference stays, and applies to the next resource of that name.
    Keep,
}

/// The identity of a resource of any kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceSummary {
    pub id: ResourceId,
    /// The kind's name in messages, such as `instance group`.
    pub noun: &'static str,
    /// `None` if the cluster owns the resource.
    pub project: Option<Name>,
    pub name: Name,
}

/// The resource whose users are being looked for.
struct ReferenceTarget<'a> {
    state: &'a State,
    id: ResourceId,
    project: &'a Name,
    name: &'a Name,
}

/// Each entry reads `Kind(store) { Target: effect if test, .. }`. The test takes an object of the
/// store and a [`ReferenceTarget`].
macro_rules! references {
    ($($from:ident($store:ident) { $($to:ident: $on_delete:ident if $test:expr,)* })*) => {
        /// All references, at most one for each pair of kinds. Belonging to a project is not one.
        pub const REFERENCES: &[Reference] = &[$($(Reference {
            from: ResourceKind::$from,
            to: ResourceKind::$to,
            on_delete: OnDelete::$on_delete,
            users: |target| select(&target.state.resources.$store, target, $test),
        },)*)*];
    };
}

references! {
    Vm(vms) {
        Image: Refuse if |vm, image| has_data(vm) && (uses_image(&vm.spec, image) || host_needs(vm, image) || snapshots_need(vm, image)),
        Network: Refuse if |vm, network| has_port_on(vm, network) || snapshots_need(vm, network),
        Pool: Refuse if has_disks_in,
        ImportSource: Refuse if |vm, source| vm.status.import.as_ref().is_some_and(|it| it.source == *source.name),
        SchedulingPolicy: Refuse if |vm, policy| uses_policy(&vm.spec, policy),
    }
    InstanceGroup(instance_groups) {
        Image: Refuse if |group, image| uses_image(&group.spec.template, image),
        Network: Refuse if |group, network| uses_network(&group.spec.template, network),
        Pool: Refuse if |group, pool| uses_pool(&group.spec.template, pool),
        SchedulingPolicy: Refuse if |group, policy| uses_policy(&group.spec.template, policy),
    }
    RecoveryPlan(recovery_plans) {
        Image: Refuse if |plan, image| plan.status.specs().any(|spec| uses_image(spec, image)),
        Network: Refuse if |plan, lan| plan.status.specs().any(|spec| uses_network(spec, lan)),
        Pool: Refuse if |plan, pool| plan.status.specs().any(|spec| uses_pool(spec, pool)),
        Peer: Keep if |plan, peer| peer.id == ResourceId::Peer(plan.status.cluster),
    }
    Network(networks) {
        Project: Refuse if |network, project| names_project(&network.spec, project.name),
        Vm: Keep if |network, vm| named_vms(&network.spec).any(|named| named == (vm.project, vm.name)),
    }
    Pool(pools) {
        Project: Refuse if |pool, project| pool.spec.settings.projects.contains(project.name),
    }
    Repository(repositories) {
        Host: Keep if |user, host| user.spec.settings.host.as_ref() == Some(host.name),
        Project: Refuse if |user, project| user.spec.settings.projects.contains(project.name),
        Site: Refuse if |user, site| user.spec.settings.site.as_ref() == Some(site.name),
    }
    Backup(backups) {
        Image: Refuse if boots_kernel_of,
        Repository: Cascade if |backup, target| target.id == ResourceId::Repository(backup.spec.repository),
    }
    Schedule(schedules) {
        Repository: Refuse if uses_repository,
        Secret: Refuse if signs_webhook_with,
    }
    Blueprint(blueprints) {
        Image: Refuse if |blueprint, image| {
            let mut images = blueprint.status.revisions.values().flat_map(|revision| &revision.images);
            images.any(|id| image.id == ResourceId::Image(*id))
        },
        Project: Refuse if |blueprint, project| blueprint.spec.settings.project == *project.name,
    }
    GitSource(git_sources) {
        Project: Refuse if |source, project| source.spec.settings.project == *project.name,
        Secret: Refuse if |source, secret| {
            let settings = &source.spec.settings;
            settings.secret.as_ref().is_some_and(|name| secret.is(&settings.project, name))
        },
    }
    ImportSource(import_sources) {
        Project: Refuse if |source, project| source.spec.project == *project.name,
        Secret: Refuse if |source, secret| {
            source.spec.secret.as_ref().is_some_and(|name| secret.is(&source.spec.project, name))
        },
        Site: Refuse if |source, site| source.spec.site == *site.name,
    }
    Receiver(receivers) {
        Secret: Refuse if |receiver, secret| {
            receiver.spec.secrets().any(|name| secret.is(&receiver.meta.project, name))
        },
    }
    Token(tokens) {
        Project: Refuse if |token, project| token.spec.projects.contains(project.name) && token.uses_left() > 0,
    }
    Host(hosts) {
        Project: Refuse if |host, project| {
            host.spec.projects.contains(project.name)
                || host.spec.devices.iter().any(|device| device.projects.contains(project.name))
        },
        Secret: Refuse if |host, secret| {
            host.spec.credentials.as_ref().is_some_and(|own| secret.is(&own.project, &own.name))
        },
    }
    // Whatever outlived its role would get the permissions of a later role with that name.
    Binding(bindings) {
        Role: Refuse if |binding, role| binding.spec.role == *role.name,
        Site: Refuse if |binding, site| binding.spec.site.as_ref() == Some(site.name),
        User: Cascade if |binding, user| {
            matches!(binding.spec.subject, Subject::User(id) if user.id == ResourceId::User(id))
        },
    }
    ApiToken(api_tokens) {
        Role: Refuse if |token, role| token.spec.scope.role.as_ref() == Some(role.name),
        Project: Cascade if |token, project| token.spec.scope.project.as_ref() == Some(project.name),
        User: Cascade if |token, user| user.id == ResourceId::User(token.spec.user),
    }
    Peer(peer_clusters) {
        Role: Refuse if |peer, role| peer.spec.role == *role.name,
        Project: Refuse if |peer, project| peer.spec.projects.contains(project.name),
    }
    PeerToken(peer_tokens) {
        Role: Refuse if |token, role| token.spec.grant.role == *role.name,
        Project: Refuse if |token, project| token.spec.grant.projects.contains(project.name),
    }
}

impl State {
    /// Lists the resources that refer to `object`, each with its kind of reference. Takes time in
    /// proportion to the number of resources that could.
    pub fn users_of<S: Kind>(
        &self,
        object: &Object<S>,
    ) -> Vec<(&'static Reference, ResourceSummary)> {
        let (id, meta) = (S::resource_id(object.meta.id), &object.meta);
        let target = ReferenceTarget { state: self, id, project: &meta.project, name: &meta.name };
        target.users()
    }
}

impl ReferenceTarget<'_> {
    fn users(&self) -> Vec<(&'static Reference, ResourceSummary)> {
        let references = REFERENCES.iter().filter(|reference| reference.to == self.id.kind());
        let users = |reference: &'static Reference| {
            (reference.users)(self).into_iter().map(move |user| (reference, user))
        };
        references.flat_map(users).collect()
    }

    fn is(&self, project: &Name, name: &Name) -> bool {
        (self.project, self.name) == (project, name)
    }
}

fn select<S: Kind>(
    store: &Store<S>,
    target: &ReferenceTarget<'_>,
    refers: fn(&Object<S>, &ReferenceTarget<'_>) -> bool,
) -> Vec<ResourceSummary> {
    let summary = |object: &Object<S>| ResourceSummary {
        id: S::resource_id(object.meta.id),
        noun: S::NOUN,
        project: <S as Spec>::project(object).cloned(),
        name: object.meta.name.clone(),
    };
    store.iter().filter(|object| refers(object, target)).map(summary).collect()
}

fn has_data(vm: &Vm) -> bool {
    vm.status.target != TargetState::Absent || vm.status.keeps_disks
}

fn host_needs(vm: &Vm, image: &ReferenceTarget<'_>) -> bool {
    vm.wanted_images().any(|boot| image.id == ResourceId::Image(boot.image))
}

fn snapshots_need(vm: &Vm, target: &ReferenceTarget<'_>) -> bool {
    vm.status.snapshot_needs.contains(&target.id)
}

/// A backup has the whole root disk, but no kernel or initrd.
fn boots_kernel_of(backup: &Backup, image: &ReferenceTarget<'_>) -> bool {
    let boot = backup.status.metadata.as_ref().and_then(|metadata| metadata.boot.as_ref());
    boot.is_some_and(|boot| {
        image.id == ResourceId::Image(boot.image) && boot.file(FileRole::Kernel).is_some()
    })
}

fn has_port_on(vm: &Vm, network: &ReferenceTarget<'_>) -> bool {
    vm.status.ports.iter().any(|port| network.id == ResourceId::Network(port.network))
}

/// The pool's own list also has the VMs whose disks are on their way in or out.
fn has_disks_in(vm: &Vm, pool: &ReferenceTarget<'_>) -> bool {
    let ResourceId::Pool(id) = pool.id else { return false };
    pool.state.resources.pools.get(id).is_some_and(|pool| pool.status.vms.contains_key(&vm.meta.id))
}

fn uses_image(spec: &VmSpec, image: &ReferenceTarget<'_>) -> bool {
    let mut images = spec.cdroms.iter().filter_map(|drive| drive.image).chain(spec.image);
    images.any(|id| image.id == ResourceId::Image(id))
}

fn uses_network(spec: &VmSpec, network: &ReferenceTarget<'_>) -> bool {
    spec.networks.iter().any(|nic| nic.network.as_ref() == Some(network.name))
}

fn uses_pool(spec: &VmSpec, pool: &ReferenceTarget<'_>) -> bool {
    let mut pools = spec.disks.iter().map(|disk| &disk.pool).chain([&spec.root.pool]);
    pools.any(|name| name.as_ref() == Some(pool.name))
}

/// A policy that replaces a built-in one is not needed, because the built-in one returns.
fn uses_policy(spec: &VmSpec, policy: &ReferenceTarget<'_>) -> bool {
    spec.placement.policy.as_ref() == Some(policy.name)
        && SchedulingPolicySpec::built_in(policy.name.as_str()).is_none()
}

/// Lists the project and VM of each port forward and address reservation.
fn named_vms(spec: &NetworkSpec) -> impl Iterator<Item = (&Name, &Name)> {
    let reservations = spec.subnets.iter().flat_map(|subnet| &subnet.reservations);
    let forwards = spec.forwards.iter().map(|forward| (&forward.project, &forward.vm));
    forwards.chain(reservations.map(|reservation| (&reservation.project, &reservation.vm)))
}

fn names_project(spec: &NetworkSpec, project: &Name) -> bool {
    spec.projects.contains(project) || named_vms(spec).any(|(named, _)| named == project)
}

/// A paused schedule does not count. It is reviewed again when it resumes.
fn uses_repository(schedule: &Schedule, repository: &ReferenceTarget<'_>) -> bool {
    let (settings, activity) =
        (&schedule.spec.settings, repository.state.schedule_activity(schedule.meta.id));
    let source = activity.and_then(|activity| activity.review.repository);
    let is_destination =
        matches!(&settings.action, ScheduleAction::Sync { to, .. } if to == repository.name);
    !settings.paused
        && (is_destination || source.map(ResourceId::Repository) == Some(repository.id))
}

fn signs_webhook_with(schedule: &Schedule, secret: &ReferenceTarget<'_>) -> bool {
    matches!(&schedule.spec.settings.action, ScheduleAction::Webhook { secret: Some(name), .. }
        if secret.is(&schedule.meta.project, name))
}
