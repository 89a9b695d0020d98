//! Holds a host's messages to its [authority](novacron_protocol::wire::authority), and audits the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use novacron_controlplane_core::{Actor, State};
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::authority::{HostAuthority, Recipient};
use novacron_protocol::wire::call::{CallRejection, CallRequest};
use novacron_protocol::wire::telemetry::TelemetryRequest;
use novacron_protocol::{Digest, HostId, ImageId};
use parking_lot::Mutex;

use crate::blobs::BlobStore;
use crate::cluster::audit::Auditor;
use crate::cluster::{ClusterHandle, Consistency};

/// The digests of an image's manifest and chunks.
type ImageBlobs = BTreeSet<Digest>;

/// Checks the messages of all hosts.
#[derive(Debug)]
pub struct HostAuthorizer {
    cluster: ClusterHandle,
    blobs: BlobStore,
    auditor: Auditor,
    /// Lets the sessions that download the same image share its list.
    images: Mutex<BTreeMap<ImageId, Weak<ImageBlobs>>>,
}

/// The images that a session has been allowed to download. Its host could have copied them, so they
/// stay allowed, and a download that outlasts its VM is not audited as an offence.
#[derive(Debug, Default)]
pub(super) struct AllowedImages(Mutex<BTreeMap<ImageId, Arc<ImageBlobs>>>);

impl HostAuthorizer {
    pub fn new(cluster: ClusterHandle, blobs: BlobStore, auditor: Auditor) -> Self {
        Self { cluster, blobs, auditor, images: Mutex::default() }
    }

    /// Audits a report that names another site's VM or volume. That part is never recorded.
    pub(super) fn audit_report(&self, host: HostId, message: &FromAgent) {
        let state = self.cluster.state();
        if let Some(Err(rejection)) = state.host(host).map(|it| state.check_report(it, message)) {
            self.audit(host, message.authority(), rejection.message);
        }
    }

    /// Decides whether this member may serve a call of `host`, and audits a refusal.
    pub(super) async fn authorize(
        &self,
        host: HostId,
        request: &CallRequest,
        allowed: &AllowedImages,
    ) -> Result<(), CallRejection> {
        let authority = request.authority();
        let reads_metrics = matches!(
            request,
            CallRequest::Telemetry(it) if !matches!(it, TelemetryRequest::Push | TelemetryRequest::Spans(_))
        );
        if authority.recipient != Recipient::Members || reads_metrics {
            let reason = "members do not accept this request from hosts".to_owned();
            self.audit(host, authority, reason.clone());
            return Err(CallRejection::Forbidden(reason));
        }
        if self.check(&self.cluster.state(), host, request, allowed).await.is_ok() {
            return Ok(());
        }
        // The leader may have sent the host a desired set that is newer than this member's state.
        let latest = self.cluster.read(Consistency::Linearizable).await;
        let latest = latest.map_err(|error| CallRejection::Unavailable(error.to_string()))?.state;
        let checked = self.check(&latest, host, request, allowed).await;
        if let Err(CallRejection::Rejected(reason)) = &checked {
            self.audit(host, authority, reason.clone());
            // An agent repeats these reports until they are taken, and the others in the batch count.
            if matches!(request, CallRequest::ScheduleRuns(_)) {
                return Ok(());
            }
        }
        checked
    }

    /// Fails with `Rejected` for an offence, and with `Unavailable` if `state` cannot tell.
    async fn check(
        &self,
        state: &State,
        host: HostId,
        request: &CallRequest,
        allowed: &AllowedImages,
    ) -> Result<(), CallRejection> {
        let host = state.host(host);
        let checked = match request {
            CallRequest::Blob { digest } | CallRequest::DeltaBlob { digest, .. } => {
                let images = || host.map(|host| state.images_for(host)).unwrap_or_default();
                self.check_blob(digest, images, allowed).await
            }
            _ => host
                .map_or(Ok(()), |host| state.check_call(host, request))
                .map_err(|rejection| CallRejection::Rejected(rejection.message)),
        };
        let is_known = host.is_some_and(|host| !host.status.needs_resync);
        checked.map_err(|rejection| match is_known {
            true => rejection,
            false => {
                CallRejection::Unavailable("the host has not reported since a restore".to_owned())
            }
        })
    }

    async fn check_blob(
        &self,
        digest: &Digest,
        images: impl FnOnce() -> BTreeSet<ImageId>,
        allowed: &AllowedImages,
    ) -> Result<(), CallRejection> {
        if allowed.0.lock().values().any(|blobs| blobs.contains(digest)) {
            return Ok(());
        }
        let mut rejection =
            CallRejection::Rejected(format!("no VM of the host uses blob {digest}"));
        for image in images() {
            let shared = self.images.lock().get(&image).and_then(Weak::upgrade);
            let blobs = match shared {
                Some(blobs) => blobs,
                None => match self.blobs.blobs_of([image]).await {
                    Ok(blobs) => Arc::new(blobs),
                    // This member may still be copying the image.
                    Err(error) => {
                        rejection = CallRejection::Unavailable(error.to_string());
                        continue;
                    }
                },
            };
            if blobs.contains(digest) {
                let mut shared = self.images.lock();
                shared.retain(|_, blobs| blobs.strong_count() > 0);
                shared.insert(image, Arc::downgrade(&blobs));
                allowed.0.lock().insert(image, blobs);
                return Ok(());
            }
        }
        Err(rejection)
    }

    fn audit(&self, host: HostId, authority: HostAuthority, reason: String) {
        self.auditor.record(Actor::Host(host), authority.message, reason);
    }
}
