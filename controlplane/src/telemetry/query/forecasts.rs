//! Carries usage from the members to the leader, and forecasts from the leader to the members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::forecast::Forecasts;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::owners;
use novacron_protocol::{HostId, MemberId};
use novacron_tsdb::query::QueryError;
use tokio::time::timeout;

use super::{QueryService, ReaderRequest, blocking, unavailable};
use crate::telemetry::usage::{UsageRequest, UsageResponse};

/// How long an API request waits for the leader's forecasts.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

impl QueryService {
    /// Returns this member's copy of the forecasts, which is up to date on the leader.
    pub fn forecasts(&self) -> Forecasts {
        self.telemetry.forecasts()
    }

    /// Returns the leader's forecasts, or this member's copy if the leader does not answer in time.
    pub async fn leader_forecasts(&self) -> Forecasts {
        let leader = self.telemetry.cluster.status().leader;
        if let Some(leader) = leader.filter(|leader| *leader != self.telemetry.own()) {
            let _ = timeout(FETCH_TIMEOUT, async {
                let Ok(turn) = Arc::clone(&self.forecast_fetch).try_lock_owned() else {
                    // Share the transfer that another request has started.
                    return drop(self.forecast_fetch.lock().await);
                };
                // A slow transfer outlives the request, and serves later ones.
                let this = self.clone();
                let fetch = tokio::spawn(async move {
                    this.fetch_forecasts(leader).await;
                    drop(turn);
                });
                let _ = fetch.await;
            })
            .await;
        }
        self.forecasts()
    }

    async fn fetch_forecasts(&self, leader: MemberId) {
        let request = ReaderRequest::Forecasts { known: self.forecasts().at() };
        match self.call::<Option<Forecasts>>(leader, request).await {
            Ok(Some(forecasts)) => self.telemetry.set_forecasts(forecasts),
            Ok(None) => {}
            Err(error) => tracing::debug!(%leader, %error, "cannot fetch forecasts"),
        }
    }

    /// Reads usage from one member for each host.
    ///
    /// # Errors
    /// [`QueryError::Unavailable`] if no member is ready, or one does not respond.
    pub(crate) async fn usage(&self, request: &UsageRequest) -> Result<UsageResponse, QueryError> {
        let readers = self.telemetry.readers();
        let mut shares = BTreeMap::<MemberId, BTreeSet<HostId>>::new();
        for &host in &request.hosts {
            let owner = owners(Peer::Host(host), &readers).first().copied();
            let owner = owner.ok_or_else(|| unavailable("no member is ready"))?;
            shares.entry(owner).or_default().insert(host);
        }
        let parts = shares.into_iter().map(|(member, hosts)| {
            self.usage_on(member, UsageRequest { hosts, vms: request.vms.clone(), ..*request })
        });
        let (parts, step) = (join_all(parts).await, request.step);
        blocking(move || {
            let mut all = UsageResponse::default();
            for part in parts {
                all.merge(part?, step);
            }
            Ok(all)
        })
        .await
    }

    async fn usage_on(
        &self,
        member: MemberId,
        request: UsageRequest,
    ) -> Result<UsageResponse, QueryError> {
        if member != self.telemetry.own() {
            return self.call(member, ReaderRequest::Usage(request)).await;
        }
        let store = Arc::clone(&self.telemetry.store);
        blocking(move || Ok(request.read(&store))).await
    }
}
