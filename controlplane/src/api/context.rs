//! Dependencies and shared state of the API.

use std::sync::{Arc, LazyLock};

use novacron_protocol::api::resource::KindInfo;
use novacron_protocol::limits::CONSOLES_PER_MEMBER_MAX;
use novacron_transport::ClusterAuthority;
use tokio::sync::Semaphore;

use super::auth::authenticate::Authenticator;
use super::http::counts::RequestCounts;
use crate::backup::BackupSource;
use crate::blobs::BlobStore;
use crate::clock::Clock;
use crate::cluster::ClusterHandle;
use crate::cluster::audit::Auditor;
use crate::peers::PeerSessions;
use crate::telemetry::MetricStore;

/// Dependencies of the API, supplied by the member at startup.
#[derive(Debug, Clone)]
pub struct ApiContext {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub blobs: BlobStore,
    pub metrics: MetricStore,
    pub auditor: Auditor,
    pub clock: Clock,
    pub authority: Arc<ClusterAuthority>,
}

/// State shared by all request handlers.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) cluster: ClusterHandle,
    pub(crate) peers: PeerSessions,
    pub(crate) blobs: BlobStore,
    pub(crate) metrics: MetricStore,
    pub(crate) auditor: Auditor,
    pub(crate) clock: Clock,
    /// Fingerprint of the CA certificate, embedded in join tokens.
    pub(crate) ca_fingerprint: [u8; 32],
    pub(crate) backups: BackupSource,
    pub(crate) authenticator: Authenticator,
    pub(crate) kinds: Vec<KindInfo>,
    /// The OpenAPI document as JSON, generated on first use.
    pub(crate) openapi: LazyLock<String>,
    pub(crate) requests: RequestCounts,
    /// Limits the number of open consoles on this member.
    pub(crate) consoles: Arc<Semaphore>,
}

/// The axum state of every handler.
pub(crate) type SharedApi = Arc<Api>;

impl Api {
    pub(crate) fn new(context: ApiContext, kinds: Vec<KindInfo>, openapi: fn() -> String) -> Self {
        let ApiContext { cluster, peers, blobs, metrics, auditor, clock, authority } = context;
        Self {
            authenticator: Authenticator::new(cluster.clone(), auditor.clone(), clock),
            kinds,
            openapi: LazyLock::new(openapi),
            requests: RequestCounts::default(),
            consoles: Arc::new(Semaphore::new(CONSOLES_PER_MEMBER_MAX)),
            ca_fingerprint: authority.fingerprint(),
            backups: BackupSource {
                cluster: cluster.clone(),
                blobs: blobs.clone(),
                authority,
                clock,
            },
            cluster,
            peers,
            blobs,
            metrics,
            auditor,
            clock,
        }
    }
}
