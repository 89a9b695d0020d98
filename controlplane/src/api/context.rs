//! Dependencies and shared state of the API.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use novacron_api::resource::KindInfo;
use novacron_protocol::HostId;
use novacron_protocol::limits::{CONSOLES_PER_MEMBER_MAX, IMPORTS_PER_MEMBER_MAX};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::Endpoint;
use tokio::sync::Semaphore;

use super::auth::authenticate::Authenticator;
use super::auth::counts::LoginCounts;
use super::auth::ldap::Directory;
use super::auth::limits::RateLimits;
use super::auth::oidc::OidcProvider;
use crate::audit::AuditArchive;
use crate::backup::BackupSource;
use crate::blobs::BlobStore;
use crate::clock::Clock;
use crate::cluster::ClusterHandle;
use crate::cluster::audit::Auditor;
use crate::config::LimitsConfig;
use crate::federation::Federation;
use crate::peers::PeerSessions;
use crate::pki::AuthorityStore;
use crate::secrets::Keyring;
use crate::site_queues::SiteQueues;
use crate::tasks::LeaderTasks;
use crate::telemetry::Telemetry;
use crate::telemetry::export::{Exporter, RequestCounts};
use crate::telemetry::query::QueryService;
use crate::telemetry::spans::SpanForwarder;
use crate::waiting::WaitingMachines;

/// Dependencies of the API, supplied by the member at startup.
#[derive(Debug, Clone)]
pub struct ApiContext {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub federation: Federation,
    pub tasks: LeaderTasks,
    pub keyring: Keyring,
    pub blobs: BlobStore,
    pub telemetry: Telemetry,
    pub queries: QueryService,
    pub exporter: Exporter,
    pub spans: SpanForwarder,
    pub auditor: Auditor,
    pub audit: AuditArchive,
    pub clock: Clock,
    pub oidc: Option<Arc<OidcProvider>>,
    pub ldap: Option<Arc<Directory>>,
    pub limits: LimitsConfig,
    pub requests: Arc<RequestCounts>,
    pub authority: AuthorityStore,
    pub site_queues: SiteQueues,
    pub waiting: WaitingMachines,
    /// This member's endpoint, if failure drills are enabled.
    pub drill_endpoint: Option<Endpoint>,
}

/// State shared by all request handlers.
#[derive(Debug, derive_more::Deref)]
pub(crate) struct Api {
    #[deref]
    context: ApiContext,
    pub(crate) backups: BackupSource,
    pub(crate) authenticator: Authenticator,
    pub(crate) limits: RateLimits,
    pub(crate) kinds: Vec<KindInfo>,
    /// The OpenAPI document as JSON, generated on first use.
    pub(crate) openapi: LazyLock<String>,
    /// Builds a router, for a handler that makes requests of its own. Storing one would be a cycle.
    pub(crate) router: fn(SharedApi) -> axum::Router,
    pub(crate) logins: LoginCounts,
    /// Limits the number of open consoles on this member.
    pub(crate) consoles: Arc<Semaphore>,
    /// Limits the number of image uploads and downloads on this member.
    pub(crate) imports: Arc<Semaphore>,
    /// Lets one what-if simulation or rebalancing plan run at a time on this member.
    pub(crate) what_if: Arc<tokio::sync::Mutex<()>>,
}

/// The axum state of every handler.
pub(crate) type SharedApi = Arc<Api>;

impl Api {
    pub(crate) fn new(
        context: ApiContext,
        kinds: Vec<KindInfo>,
        openapi: fn() -> String,
        router: fn(SharedApi) -> axum::Router,
    ) -> Self {
        Self {
            router,
            authenticator: Authenticator::new(context.cluster.clone(), context.clock),
            limits: RateLimits::new(context.limits),
            kinds,
            openapi: LazyLock::new(openapi),
            logins: LoginCounts::default(),
            what_if: Arc::default(),
            imports: Arc::new(Semaphore::new(IMPORTS_PER_MEMBER_MAX)),
            consoles: Arc::new(Semaphore::new(CONSOLES_PER_MEMBER_MAX)),
            backups: BackupSource {
                keyring: context.keyring.clone(),
                cluster: context.cluster.clone(),
                blobs: context.blobs.clone(),
                authority: context.authority.clone(),
                clock: context.clock,
            },
            context,
        }
    }

    /// Asks `host` how far some work is. Returns `None` if it does not respond in time, because a
    /// view must not wait for a slow link.
    pub(crate) async fn progress(
        &self,
        host: HostId,
        request: CallRequest,
    ) -> Option<CallResponse> {
        let call = self.peers.call(Peer::Host(host), TrafficClass::Command, &request);
        Some(tokio::time::timeout(Duration::from_secs(2), call).await.ok()?.ok()?.0)
    }
}
