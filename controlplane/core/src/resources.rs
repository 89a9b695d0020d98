//! The kinds of objects in the replicated state, and their registry.

pub mod actor;
pub mod alert;
pub mod backup;
pub mod blueprint;
pub mod cluster;
pub mod event;
pub mod federation;
pub mod host;
pub mod identity;
pub mod image;
pub mod import;
pub mod member;
pub mod network;
pub mod operation;
pub mod pool;
pub mod request;
pub mod restore;
pub mod scheduling;
pub mod site;
pub mod site_credential;
pub mod token;
pub mod trash;
pub mod user;
pub mod vm;

use std::fmt;

use bincode::{Decode, Encode};
use novacron_protocol::Name;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::version::Version;
use serde::{Deserialize, Serialize};

use crate::store::{Manifest, Spec, Store};

/// Invokes the macro `$generate` with the list of all resource kinds.
///
/// Each line has the form `Kind(field_name_in_raft_snapshots: SpecType)`. Add new kinds only at the
/// end: the wire encoding of [`ResourceId`] identifies a kind by its position in this list.
macro_rules! registry {
    ($generate:ident) => {
        $generate! {
            Member(members: member::MemberSpec),
            User(users: user::UserSpec),
            Token(tokens: token::TokenSpec),
            Host(hosts: host::HostSpec),
            Image(images: image::ImageSpec),
            Vm(vms: novacron_protocol::vm::VmSpec),
            Operation(operations: operation::OperationSpec),
            Project(projects: identity::project::ProjectSpec),
            Role(roles: identity::access::RoleSpec),
            Binding(bindings: identity::access::BindingSpec),
            Login(logins: identity::login::LoginSpec),
            ApiToken(api_tokens: identity::api_token::ApiTokenSpec),
            Secret(secrets: identity::secret::SecretSpec),
            AlertRule(alert_rules: alert::AlertRuleSpec),
            Silence(silences: alert::SilenceSpec),
            Receiver(receivers: alert::ReceiverSpec),
            InstanceGroup(instance_groups: scheduling::group::InstanceGroupSpec),
            HostGroup(host_groups: novacron_protocol::scheduling::host_group::HostGroupSpec),
            SchedulingPolicy(
                scheduling_policies: novacron_protocol::scheduling::policy::SchedulingPolicySpec
            ),
            Backup(backups: backup::catalog::BackupSpec),
            Repository(repositories: backup::repository::RepositorySpec),
            Schedule(schedules: backup::schedule::ScheduleSpec),
            SecurityGroup(security_groups: novacron_protocol::network::security::SecurityGroupSpec),
            Network(networks: novacron_protocol::network::NetworkSpec),
            Pool(pools: pool::StoragePoolSpec),
            Drill(drills: cluster::drill::DrillSpec),
            Peer(peer_clusters: federation::peer::PeerClusterSpec),
            PeerToken(peer_tokens: federation::peer::PeerTokenSpec),
            Reservation(reservations: federation::reservation::ReservationSpec),
            RecoveryPlan(recovery_plans: novacron_protocol::federation::recovery::RecoveryPlanSpec),
            Site(sites: novacron_protocol::site::SiteSpec),
            SiteCredential(site_credentials: site_credential::SiteCredentialSpec),
            Blueprint(blueprints: blueprint::StoredBlueprint),
            Deployment(deployments: blueprint::DeploymentSpec),
            GitSource(git_sources: blueprint::StoredGitSource),
            ImportSource(import_sources: novacron_protocol::import::source::ImportSourceSpec),
            ImportBatch(import_batches: novacron_protocol::import::batch::ImportBatchSpec),
        }
    };
}
pub(crate) use registry;

/// Links a [`Spec`] type to its resource kind and its store. Implemented automatically for each
/// kind listed in the `registry!` macro.
pub trait Kind: Spec {
    const KIND: ResourceKind;
    fn resource_id(id: Self::Id) -> ResourceId;
    fn any_manifest(manifest: Manifest<Self>) -> AnyManifest;
    fn store(resources: &Resources) -> &Store<Self>;
    fn store_mut(resources: &mut Resources) -> &mut Store<Self>;
}

/// Whether a snapshot omits `store`, so that a cluster that does not use a newer kind keeps writing
/// the snapshots of the first release.
fn is_unused<S: Spec>(store: &Store<S>) -> bool {
    S::SINCE > Version::FIRST && store.is_empty()
}

macro_rules! define_kinds {
    ($($kind:ident($field:ident: $spec:ty),)*) => {
        /// A kind of resource. `Display` gives its name in the API, such as `vm`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
        #[strum(serialize_all = "kebab-case")]
        pub enum ResourceKind { $($kind,)* }

        /// The id of a resource of any kind.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
        pub enum ResourceId { $($kind(<$spec as Spec>::Id),)* }

        /// The manifest of a resource of any kind.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum AnyManifest { $($kind(Box<Manifest<$spec>>),)* }

        /// All resources in the cluster state, with one store per resource kind.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct Resources {
            $(#[serde(skip_serializing_if = "is_unused")] pub(crate) $field: Store<$spec>,)*
        }

        impl ResourceId {
            pub fn kind(self) -> ResourceKind {
                match self { $(Self::$kind(_) => ResourceKind::$kind,)* }
            }

            /// Returns the cluster version that introduced this kind of resource.
            pub(crate) fn version(self) -> Version {
                match self { $(Self::$kind(_) => <$spec>::SINCE,)* }
            }
        }

        impl Resources {
            /// Returns the project of a resource. `None` if it is missing or the cluster owns it.
            pub(crate) fn project_of(&self, id: ResourceId) -> Option<&Name> {
                match id {
                    $(ResourceId::$kind(id) => <$spec as Spec>::project(self.$field.get(id)?),)*
                }
            }

            /// Returns the kinds of which `project` owns at least one resource.
            pub(crate) fn kinds_in(&self, project: &Name) -> Vec<ResourceKind> {
                let kinds = [$(self.$field.owned_by(project).next().map(|_| ResourceKind::$kind),)*];
                kinds.into_iter().flatten().collect()
            }
        }

        impl fmt::Display for ResourceId {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self { $(Self::$kind(id) => id.fmt(f),)* }
            }
        }

        impl AnyManifest {
            pub(crate) fn id(&self) -> ResourceId {
                match self { $(Self::$kind(manifest) => ResourceId::$kind(manifest.id),)* }
            }

            /// Returns the minimum protocol version that the cluster needs to store this resource.
            pub(crate) fn version(&self) -> Version {
                match self { $(Self::$kind(manifest) => manifest.spec.version(),)* }
            }
        }

        $(impl Kind for $spec {
            const KIND: ResourceKind = ResourceKind::$kind;
            fn resource_id(id: Self::Id) -> ResourceId { ResourceId::$kind(id) }
            fn any_manifest(it: Manifest<Self>) -> AnyManifest { AnyManifest::$kind(Box::new(it)) }
            fn store(resources: &Resources) -> &Store<Self> { &resources.$field }
            fn store_mut(resources: &mut Resources) -> &mut Store<Self> { &mut resources.$field }
        })*
    };
}
registry!(define_kinds);

impl ResourceKind {
    /// The kind of permission that governs objects of this kind.
    pub const fn access(self) -> AccessKind {
        match self {
            Self::Member => AccessKind::Members,
            Self::Backup => AccessKind::Backups,
            Self::Repository => AccessKind::Repositories,
            Self::Pool => AccessKind::Pools,
            Self::Drill => AccessKind::Drills,
            Self::Peer | Self::PeerToken => AccessKind::Peers,
            Self::Network => AccessKind::Networks,
            Self::Host => AccessKind::Hosts,
            Self::Site => AccessKind::Sites,
            Self::Blueprint | Self::Deployment | Self::GitSource => AccessKind::Blueprints,
            Self::Image => AccessKind::Images,
            Self::ImportSource => AccessKind::Imports,
            Self::Vm | Self::InstanceGroup | Self::ImportBatch => AccessKind::Vms,
            Self::Reservation | Self::RecoveryPlan => AccessKind::Vms,
            Self::Operation => AccessKind::Operations,
            Self::Project => AccessKind::Projects,
            Self::Role => AccessKind::Roles,
            Self::Binding => AccessKind::Bindings,
            Self::Secret => AccessKind::Secrets,
            Self::AlertRule | Self::Silence => AccessKind::Alerts,
            Self::HostGroup | Self::SchedulingPolicy => AccessKind::Scheduling,
            Self::Schedule => AccessKind::Schedules,
            Self::SecurityGroup => AccessKind::SecurityGroups,
            Self::Receiver => AccessKind::Receivers,
            Self::Token | Self::SiteCredential => AccessKind::JoinTokens,
            Self::User | Self::Login | Self::ApiToken => AccessKind::Users,
        }
    }
}
