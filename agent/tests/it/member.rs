//! A fake single-member control plane.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use novacron_daemon::Clock;
use novacron_hde::delta::{BaseSignature, encode_once};
use novacron_hde::telemetry::BatchDecoder;
use novacron_protocol::encoding::codec;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, HostReport, ToAgent};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use novacron_protocol::wire::join::{AdmissionRequest, HostWelcome, JoinResponse, MemberAddress};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::wire::telemetry::{Batch, Coverage, TelemetryRequest, TelemetryResponse};
use novacron_protocol::{
    ClusterId, DialAddress, Digest, Generation, HostId, MemberId, Term, TokenId,
};
use novacron_transport::telemetry::PushReceiver;
use novacron_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, IdentityStore, IncomingCall, IncomingPeer,
    KeyRequest, Session, SessionError,
};
use tokio::sync::watch;
use tokio::time::timeout;
use uuid::Uuid;

/// How long a test waits for a message from the agent; long enough for a loaded machine.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(30);
const CERTIFICATE_TTL: Duration = Duration::from_secs(3600);
const ME: MemberId = MemberId(1);
/// The host id assigned to joining agents.
pub(crate) const HOST: u128 = 9;

pub(crate) struct Member {
    endpoint: Endpoint,
    authority: Arc<ClusterAuthority>,
    cluster: ClusterId,
    pub(crate) blobs: Arc<Mutex<HashMap<Digest, Bytes>>>,
    /// Bytes of image data sent to agents, after compression or delta encoding.
    pub(crate) sent_bytes: Arc<AtomicUsize>,
}

impl Member {
    pub(crate) fn start() -> Self {
        let cluster = ClusterId::from_uuid(Uuid::from_u128(7));
        let authority = Arc::new(ClusterAuthority::create(cluster).unwrap());
        let key = KeyRequest::generate().unwrap();
        let certificate = authority.sign_member(key.csr(), ME, &[], CERTIFICATE_TTL).unwrap();
        let identity = key.into_identity(&certificate, authority.certificate()).unwrap();
        let store = IdentityStore::new(identity);
        let addr = "127.0.0.1:0".parse().unwrap();
        let endpoint = Endpoint::bind(addr, store, EndpointOptions::default()).unwrap();
        Self { endpoint, authority, cluster, blobs: Arc::default(), sent_bytes: Arc::default() }
    }

    pub(crate) fn token(&self) -> JoinToken {
        JoinToken {
            cluster: self.cluster,
            role: JoinRole::Host,
            id: TokenId::from_uuid(Uuid::from_u128(1)),
            secret: Secret([1; 32]),
            ca_fingerprint: self.authority.fingerprint(),
            members: vec![self.address()],
        }
    }

    /// Accepts the next join request and assigns the id `host` to the joining host.
    pub(crate) async fn accept_join(&self, host: u128) {
        let incoming = timeout(WAIT_LIMIT, self.endpoint.accept()).await.unwrap();
        let Some(IncomingPeer::Join(exchange)) = incoming else { panic!("{incoming:?}") };
        let host = HostId::from_uuid(Uuid::from_u128(host));
        let AdmissionRequest::Join(request) = exchange.request() else { panic!("{exchange:?}") };
        let csr = &request.csr;
        let certificate = self.authority.sign_host(csr, host, CERTIFICATE_TTL).unwrap();
        let welcome = HostWelcome {
            cluster: self.cluster,
            host,
            certificate,
            trust: self.authority.trust().clone(),
            members: self.addresses(),
        };
        // Ignore send errors, because the joining agent may disconnect as soon as it has the
        // response. Tests check the result on the agent's side.
        let _ = exchange.respond(&JoinResponse::Host(welcome)).await;
    }

    /// Accepts the next connection from an agent. Tells the agent that this fake control-plane
    /// member is the Raft leader in `term`.
    pub(crate) async fn accept(&self, term: u64) -> Agent {
        let incoming = timeout(WAIT_LIMIT, self.endpoint.accept()).await.unwrap();
        let Some(IncomingPeer::Session(session)) = incoming else { panic!("{incoming:?}") };
        let (blobs, sent_bytes) = (Arc::clone(&self.blobs), Arc::clone(&self.sent_bytes));
        let (samples_tx, samples) = watch::channel(None);
        tokio::spawn(serve_calls(session.clone(), blobs, sent_bytes, samples_tx));
        let authority = Arc::clone(&self.authority);
        let agent = Agent { session, authority, samples };
        agent.send(ToAgent::Leadership { term: Term(term), leader: Some(ME) }).await;
        agent.send(ToAgent::Members(self.addresses())).await;
        agent
    }

    fn address(&self) -> DialAddress {
        format!("localhost:{}", self.endpoint.local_addr().port()).parse().unwrap()
    }

    fn addresses(&self) -> Vec<MemberAddress> {
        vec![MemberAddress { id: ME, cluster: self.address() }]
    }
}

/// The leader's end of an agent session.
pub(crate) struct Agent {
    pub(crate) session: Session,
    authority: Arc<ClusterAuthority>,
    /// The batch of samples that arrived last.
    samples: watch::Receiver<Option<Batch>>,
}

impl Agent {
    pub(crate) async fn send(&self, message: ToAgent) {
        self.session.send(TrafficClass::Command, &message).await.unwrap();
    }

    pub(crate) async fn desire(&self, generation: u64, vms: &[DesiredVm]) {
        let (generation, vms) = (Generation(generation), vms.to_vec());
        self.desire_set(DesiredSet { generation, vms, ..DesiredSet::default() }).await;
    }

    pub(crate) async fn desire_set(&self, set: DesiredSet) {
        let mut signed = SignedDesiredSet::unsigned(&set);
        let text = signed.signing_input(HostId::from_uuid(Uuid::from_u128(HOST)));
        signed.signature = self.authority.sign_message(&text).unwrap();
        self.send(ToAgent::Desired(signed)).await;
    }

    /// Receives messages from the agent until `wanted` returns `Some`.
    pub(crate) async fn receive<T>(&self, wanted: impl Fn(FromAgent) -> Option<T>) -> T {
        let received = async {
            loop {
                let (_, bytes) = self.session.recv().await.unwrap();
                let message = codec::decode(&bytes, FRAME_BYTES_MAX).unwrap();
                if let Some(found) = wanted(message) {
                    return found;
                }
            }
        };
        timeout(WAIT_LIMIT, received).await.expect("timed out waiting for a message from the agent")
    }

    /// Waits for a new batch of samples for which `wanted` returns true.
    pub(crate) async fn batch(&self, wanted: impl Fn(&Batch) -> bool) -> Batch {
        let mut samples = self.samples.clone();
        samples.mark_unchanged();
        timeout(WAIT_LIMIT, samples.changed()).await.expect("no samples arrive").unwrap();
        let found = samples.wait_for(|batch| batch.as_ref().is_some_and(&wanted));
        timeout(WAIT_LIMIT, found).await.expect("no batch matches").unwrap().clone().unwrap()
    }

    /// Waits for a status report from the agent that meets two conditions. It refers to version
    /// `generation` of the host's desired state, and `wanted` returns true for its first VM.
    pub(crate) async fn report(
        &self,
        generation: u64,
        wanted: impl Fn(&ObservedVm) -> bool,
    ) -> HostReport {
        self.receive(|message| match message {
            FromAgent::Report(report) => {
                let fits = report.generation == Generation(generation);
                (fits && report.vms.first().is_some_and(&wanted)).then_some(report)
            }
            _ => None,
        })
        .await
    }
}

async fn receive_samples(
    call: IncomingCall,
    samples_tx: watch::Sender<Option<Batch>>,
) -> Result<(), SessionError> {
    let (now, have) = (Clock::start().timestamp(), Coverage::default());
    let response = CallResponse::Telemetry(TelemetryResponse::Push { now, have });
    let mut receiver = PushReceiver::new(call.open_channel(&response).await?);
    let mut decoder = BatchDecoder::default();
    while let Some(frames) = receiver.frames().await? {
        for frame in frames {
            samples_tx.send_replace(Some(decoder.decode(&frame).unwrap()));
        }
    }
    receiver.finish();
    Ok(())
}

async fn serve_calls(
    session: Session,
    blobs: Arc<Mutex<HashMap<Digest, Bytes>>>,
    sent_bytes: Arc<AtomicUsize>,
    samples_tx: watch::Sender<Option<Batch>>,
) {
    while let Ok(call) = session.accept_call().await {
        let (digest, signature) = match call.request() {
            CallRequest::SitePeers { .. } => {
                let _ = call.respond(&CallResponse::SitePeers(Vec::new())).await;
                continue;
            }
            CallRequest::Telemetry(TelemetryRequest::Push) => {
                tokio::spawn(receive_samples(call, samples_tx.clone()));
                continue;
            }
            CallRequest::Blob { digest } => (digest, None),
            CallRequest::DeltaBlob { digest, signature } => {
                (digest, Some(BaseSignature::decode(signature).unwrap()))
            }
            other => panic!("{other:?}"),
        };
        let blob = blobs.lock().unwrap().get(digest).cloned();
        let sent = match (blob, signature) {
            (Some(blob), Some(signature)) if !signature.is_empty() => {
                let content = Bytes::from(zstd::decode_all(&blob[..]).unwrap());
                let coded = encode_once(signature, &content, 1e7);
                sent_bytes.fetch_add(coded.len(), Ordering::SeqCst);
                let response = CallResponse::DeltaBlob { delta_len: coded.len() as u64 };
                call.respond_with_bytes(&response, coded).await
            }
            (Some(blob), _) => {
                sent_bytes.fetch_add(blob.len(), Ordering::SeqCst);
                let response = CallResponse::Blob { stored_len: blob.len() as u64 };
                call.respond_with_bytes(&response, blob).await
            }
            (None, _) => {
                let rejection = CallRejection::NotFound("blob".to_owned());
                call.respond(&CallResponse::Rejected(rejection)).await
            }
        };
        if sent.is_err() {
            return;
        }
    }
}
