//! Sessions to the other hosts of the site, for the messages of the lease protocol.
//!
//! That protocol repeats what is lost, so a message without a session is dropped. A host that sends
//! and hears nothing dials again: after an outage, a new handshake is faster than the retransmission
//! timer of the old session.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::HostId;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::site::SiteMessage;
use novacron_transport::{CloseReason, Endpoint, RevokedSet, Session};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Time without a message after which a peer is dialled again, and the interval of the attempts.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// A peer that has been silent for this long is dialled less often. It dials when it returns.
const ABSENT_AFTER: Duration = Duration::from_secs(60);
const ABSENT_DIAL_INTERVAL: Duration = Duration::from_secs(5);
/// Capacity of the queue to the event loop.
const MESSAGES_MAX: usize = 256;

/// Sends to and receives from the other hosts of the site.
#[derive(Debug, Clone)]
pub(crate) struct SitePeers {
    endpoint: Endpoint,
    links: Arc<Mutex<BTreeMap<HostId, PeerLink>>>,
    messages_tx: mpsc::Sender<(HostId, SiteMessage)>,
}

#[derive(Debug, Default)]
struct PeerLink {
    address: Option<SocketAddr>,
    /// The session on which the peer was last heard, whichever side opened it.
    heard: Option<Session>,
    /// The session that this host opened last.
    dialled: Option<Session>,
    /// When the first message was sent that nothing has followed.
    waiting_since: Option<Instant>,
    dialled_at: Option<Instant>,
}

impl SitePeers {
    /// Also returns the receiver of the peers' messages.
    pub(crate) fn new(endpoint: Endpoint) -> (Self, mpsc::Receiver<(HostId, SiteMessage)>) {
        let (messages_tx, messages_rx) = mpsc::channel(MESSAGES_MAX);
        (Self { endpoint, links: Arc::default(), messages_tx }, messages_rx)
    }

    /// Follows the host's view of its site, and the revocations of other hosts.
    pub(crate) fn sync(&self, desired: &DesiredSet) {
        let site = desired.site.as_deref();
        let peers = || site.into_iter().flat_map(|site| &site.peers);
        let others = site.into_iter().flat_map(|site| &site.others).map(|id| (*id, None));
        let wanted = BTreeMap::from_iter(peers().map(|peer| (peer.id, peer.address)).chain(others));
        self.endpoint.identity().set_site_peers(wanted.keys().copied().collect());
        let replaced = peers().filter_map(|peer| Some((Peer::Host(peer.id), peer.enrolment?)));
        let further = site.into_iter().flat_map(|site| &site.enrolments).chain(&desired.enrolments);
        let removed = site.into_iter().flat_map(|site| &site.removed);
        self.endpoint.set_revoked(RevokedSet {
            replaced: replaced.chain(further.map(|(id, at)| (Peer::Host(*id), *at))).collect(),
            peers: removed.map(|id| Peer::Host(*id)).collect(),
            ..RevokedSet::default()
        });
        let mut links = self.links.lock();
        links.retain(|id, link| {
            link.dialled
                .iter()
                .filter(|_| !wanted.contains_key(id))
                .for_each(|it| it.close(CloseReason::Finished));
            wanted.contains_key(id)
        });
        for (id, address) in wanted {
            links.entry(id).or_default().address = address;
        }
    }

    /// Sends `message` if there is a session, and dials the peer if there is none or it is silent.
    pub(crate) fn send(&self, to: HostId, message: &SiteMessage) {
        let mut links = self.links.lock();
        let Some(link) = links.get_mut(&to) else { return };
        let session =
            [&link.heard, &link.dialled].into_iter().flatten().find(|it| it.ended().is_none());
        let is_sent = session.is_some_and(|it| it.try_send(TrafficClass::Lease, message).is_ok());
        if matches!(message, SiteMessage::Renew(_) | SiteMessage::Propose(_)) {
            link.waiting_since.get_or_insert_with(Instant::now);
        }
        let silence = link.waiting_since.map_or(Duration::ZERO, |since| since.elapsed());
        let interval = if silence < ABSENT_AFTER { SILENCE_MAX } else { ABSENT_DIAL_INTERVAL };
        if (!is_sent || silence >= SILENCE_MAX)
            && link.dialled_at.is_none_or(|at| at.elapsed() >= interval)
            && let Some(address) = link.address
        {
            link.dialled_at = Some(Instant::now());
            tokio::spawn(self.clone().dial(to, address, (!is_sent).then(|| message.clone())));
        }
    }

    /// Receives the messages of a session with the host `from` until it ends.
    pub(crate) async fn receive(self, from: HostId, session: Session) {
        while let Ok((_, bytes)) = session.recv().await {
            let message = match codec::decode(&bytes, FRAME_BYTES_MAX) {
                Ok(message) => message,
                Err(error) => return session.close(CloseReason::Violation(error.to_string())),
            };
            // A host of another site has no link, and must not fill the queue.
            let heard = |link: &mut PeerLink| {
                (link.heard, link.waiting_since) = (Some(session.clone()), None);
            };
            if self.links.lock().get_mut(&from).map(heard).is_none() {
                tracing::debug!(host = %from, "refused a message from a host outside this site");
            } else if self.messages_tx.send((from, message)).await.is_err() {
                return;
            }
        }
    }

    async fn dial(self, to: HostId, address: SocketAddr, unsent: Option<SiteMessage>) {
        let session = match Box::pin(self.endpoint.connect(address, Some(Peer::Host(to)))).await {
            Ok(session) => session,
            Err(error) => {
                return tracing::debug!(host = %to, %error, "cannot reach a host of this site");
            }
        };
        let adopt = |link: &mut PeerLink| {
            // The peer may have answered on the old session meanwhile.
            let is_needed = link.waiting_since.is_some()
                || link.heard.as_ref().is_none_or(|it| it.ended().is_some());
            is_needed.then(|| {
                (link.heard, link.waiting_since) = (None, None);
                link.dialled.replace(session.clone())
            })
        };
        let Some(old) = self.links.lock().get_mut(&to).and_then(adopt) else {
            return session.close(CloseReason::Finished);
        };
        old.inspect(|old| old.close(CloseReason::Finished));
        unsent.inspect(|message| _ = session.try_send(TrafficClass::Lease, message));
        self.receive(to, session).await;
    }
}
