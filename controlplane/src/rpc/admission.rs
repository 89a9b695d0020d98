//! Admits hosts, members and peer clusters that present a token, and renews node certificates.

mod claim;

use std::net::SocketAddr;
use std::time::Duration;

use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, PeerCommand, PeerRedemption, Redemption,
};
use novacron_controlplane_core::outcome::{Outcome, Rejection, RejectionCode};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::{Actor, Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::federation::peer::{PeerContact, PeeringRequest};
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::wire::join::{
    AdmissionRequest, HostWelcome, JoinRejection, JoinRequest, JoinResponse, MemberAddress,
    MemberWelcome, ReenrolRequest,
};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Digest, HostId, LogIndex, MemberId, Millis, RequestId, Timestamp};
use novacron_transport::pki::authority::key_digest;
use novacron_transport::pki::trust::check_contact;
use novacron_transport::{AuthorityError, JoinExchange, Peer, RevokedSet};
use uuid::Uuid;

use crate::cluster::audit::Auditor;
use crate::cluster::{ClusterError, ClusterHandle, Consistency};
use crate::pki::AuthorityStore;
use crate::waiting::WaitingMachines;

/// Validates join requests and signs certificates with the cluster CA.
#[derive(Debug, Clone)]
pub struct Admission {
    pub cluster: ClusterHandle,
    pub authority: AuthorityStore,
    pub certificate_ttl: Duration,
    /// How long after its certificate's expiry a host may re-enrol.
    pub grace: Millis,
    pub auditor: Auditor,
    pub clock: Clock,
    pub waiting: WaitingMachines,
}

impl Admission {
    /// Responds to one join or re-enrolment request. Rejections go to the audit log.
    pub async fn handle(&self, exchange: JoinExchange) {
        let (request, from) = (exchange.request().clone(), exchange.remote_addr());
        let (action, result) = match &request {
            AdmissionRequest::Join(join) => {
                (format!("join of {}", join.name), self.admit(join, from.to_string()).await)
            }
            AdmissionRequest::Reenrol(proof) => {
                ("re-enrolment".to_owned(), self.reenrol(proof, from.to_string()).await)
            }
            AdmissionRequest::Peer(peer) => {
                let action = format!("peering with cluster {}", peer.cluster);
                (action, Box::pin(self.admit_peer(peer, from.to_string())).await)
            }
            AdmissionRequest::Claim(claim) => (
                "request to be claimed".to_owned(),
                Box::pin(self.admit_claimed(claim, from)).await,
            ),
        };
        let response = match result {
            Ok(response) => response,
            Err(rejection) => {
                let actor = Actor::Unknown { address: from.ip().to_string() };
                self.auditor.record(actor, &action, rejection.to_string());
                JoinResponse::Rejected(rejection)
            }
        };
        // A send error is harmless. Either the joining node read the response and disconnected
        // before acknowledging it, or the node got no response and will retry.
        if let Err(error) = exchange.respond(&response).await {
            tracing::debug!(
                %action, %from, %error,
                "joining node disconnected before acknowledging the response"
            );
        }
    }

    /// Signs a DER certificate signing request for a registered host, whose present certificate is
    /// from `enrolment`.
    ///
    /// # Errors
    /// If the host was removed or the request is invalid.
    pub fn renew_host(
        &self,
        csr: &[u8],
        host: HostId,
        enrolment: Timestamp,
    ) -> Result<Vec<u8>, String> {
        if self.cluster.state().host(host).is_none() {
            return Err("this host was removed".to_owned());
        }
        self.authority
            .current()
            .sign_enrolled_host(csr, host, enrolment, self.certificate_ttl)
            .map_err(|error| error.to_string())
    }

    /// Signs a DER certificate signing request for this member or a peer.
    ///
    /// # Errors
    /// If the member was removed or the request is invalid.
    pub fn renew_member(&self, csr: &[u8], member: MemberId) -> Result<Vec<u8>, String> {
        let state = self.cluster.state();
        let known = state.member(member).ok_or("this member was removed")?;
        let names = [&known.spec.addresses.cluster, &known.spec.addresses.api];
        self.authority
            .current()
            .sign_member(csr, member, &names, self.certificate_ttl)
            .map_err(|error| error.to_string())
    }

    async fn admit(
        &self,
        request: &JoinRequest,
        from: String,
    ) -> Result<JoinResponse, JoinRejection> {
        let invalid = |error: AuthorityError| JoinRejection::BadRequest(error.to_string());
        let key = key_digest(&request.csr).map_err(invalid)?;
        if (request.role == JoinRole::Member) != request.member.is_some() {
            let message = "listen addresses are required for a member and not allowed for a host";
            return Err(JoinRejection::BadRequest(message.to_owned()));
        }
        let redemption = Redemption {
            token: request.token,
            secret: request.secret.digest(),
            role: request.role,
            key,
            name: request.name.clone(),
            host: HostId::from_uuid(Uuid::now_v7()),
            member: request.member.clone(),
        };
        self.check(&redemption).await?;
        self.redeem(redemption, &request.csr, from).await
    }

    /// Commits a checked `redemption`, and signs the node's `csr`.
    async fn redeem(
        &self,
        redemption: Redemption,
        csr: &[u8],
        from: String,
    ) -> Result<JoinResponse, JoinRejection> {
        let invalid = |error: AuthorityError| JoinRejection::BadRequest(error.to_string());
        let (request, key) = (&redemption, redemption.key);
        let command = ClusterCommand::Redeem(redemption.clone()).into();
        let envelope = self.audited(from, format!("join {}", request.name), command);
        let written = self.cluster.propose(envelope).await.map_err(|error| match error {
            ClusterError::Unavailable { reason, .. } => JoinRejection::Unavailable(reason),
            other => JoinRejection::Unavailable(other.to_string()),
        })?;
        let outcome = written.applied.map_err(|rejection| join_rejection(rejection, request))?;
        let (authority, ttl) = (self.authority.current(), self.certificate_ttl);
        let (cluster, trust) = (authority.cluster(), authority.trust().clone());
        let mut members = addresses(&self.cluster.state());
        match (outcome, &request.member) {
            (Outcome::Host(host), _) => {
                let enrolment = self.enrolment_of(host, key, written.index).await?;
                let certificate =
                    authority.sign_enrolled_host(csr, host, enrolment, ttl).map_err(invalid)?;
                tracing::info!(%host, "host joined");
                Ok(JoinResponse::Host(HostWelcome { cluster, host, certificate, trust, members }))
            }
            (Outcome::Member(member), Some(listen)) => {
                let names = [&listen.cluster, &listen.api];
                let certificate =
                    authority.sign_member(csr, member, &names, ttl).map_err(invalid)?;
                tracing::info!(%member, "member joined");
                members.retain(|other| other.id != member);
                let ca_key = authority.key().to_vec();
                let welcome =
                    MemberWelcome { cluster, member, certificate, trust, ca_key, members };
                Ok(JoinResponse::Member(welcome))
            }
            (other, _) => Err(JoinRejection::Rejected(format!("unexpected outcome {other:?}"))),
        }
    }

    /// Returns the enrolment of `host`, which the log entry `index` has admitted with `key`.
    async fn enrolment_of(
        &self,
        host: HostId,
        key: Digest,
        index: LogIndex,
    ) -> Result<Timestamp, JoinRejection> {
        let state = self.cluster.state_after(index).await;
        let state = state.map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
        // The enrolment of a later join must not go to this key.
        if state.host(host).is_none_or(|it| it.status.key != Some(key)) {
            return Err(JoinRejection::Rejected(
                "the host was revoked or has joined again".to_owned(),
            ));
        }
        Ok(state.oldest_enrolment(host).unwrap_or_default())
    }

    /// Issues a certificate to a host that holds the key of one that expired or has a retired CA.
    async fn reenrol(
        &self,
        request: &ReenrolRequest,
        from: String,
    ) -> Result<JoinResponse, JoinRejection> {
        let invalid = |error: AuthorityError| JoinRejection::Rejected(error.to_string());
        let unavailable = |error: ClusterError| JoinRejection::Unavailable(error.to_string());
        let authority = self.authority.current();
        let (old, issuer) = authority.authenticate(request).map_err(invalid)?;
        let Peer::Host(host) = old.peer else {
            return Err(JoinRejection::Rejected("only hosts can re-enrol".to_owned()));
        };
        // A stale copy of the state could lack a revocation.
        let state = self.cluster.read(Consistency::Linearizable).await.map_err(unavailable)?.state;
        if revoked_in(&state).covers(&old) {
            let message = format!("the certificate of host {host} is revoked");
            return Err(JoinRejection::Rejected(message));
        }
        state.check_reenrolment_issuer(host, issuer).map_err(rejection_to_wire)?;
        let now = self.clock.timestamp();
        state
            .check_reenrolment(host, now - old.not_after, self.grace)
            .map_err(rejection_to_wire)?;
        let certificate = authority
            .sign_enrolled_host(&request.csr, host, old.enrolment, self.certificate_ttl)
            .map_err(invalid)?;
        let command = HostCommand::RecordReenrolment { host }.into();
        let envelope = self.audited(from, format!("re-enrol host {host}"), command);
        let written = self.cluster.propose(envelope).await.map_err(unavailable)?;
        written.applied.map_err(rejection_to_wire)?;
        tracing::info!(%host, "host re-enrolled");
        let (cluster, trust) = (authority.cluster(), authority.trust().clone());
        let members = addresses(&state);
        Ok(JoinResponse::Host(HostWelcome { cluster, host, certificate, trust, members }))
    }

    /// Makes the cluster that presents a peer token a peer.
    async fn admit_peer(
        &self,
        request: &PeeringRequest,
        from: String,
    ) -> Result<JoinResponse, JoinRejection> {
        let unavailable = |error: ClusterError| JoinRejection::Unavailable(error.to_string());
        let rejected = |rejection: Rejection| JoinRejection::Rejected(rejection.message);
        check_contact(request.cluster, &request.contact).map_err(|error| {
            JoinRejection::Rejected(format!("invalid CA certificates: {error}"))
        })?;
        let redemption = PeerRedemption {
            token: request.token,
            secret: request.secret.digest(),
            cluster: request.cluster,
            contact: request.contact.clone(),
        };
        // Checking first keeps requests with invalid tokens out of the Raft log.
        let state = self.cluster.read(Consistency::Linearizable).await.map_err(unavailable)?.state;
        state.check_peer_redemption(&redemption, self.clock.timestamp()).map_err(rejected)?;
        let action = format!("peer with cluster {}", request.cluster);
        let envelope = self.audited(from, action, PeerCommand::Redeem(redemption).into());
        let written = self.cluster.propose(envelope).await.map_err(unavailable)?;
        written.applied.map_err(rejected)?;
        let authority = self.authority.current();
        let addresses = addresses(&state).into_iter().map(|member| member.cluster).collect();
        let contact = PeerContact { trust: authority.trust().clone(), addresses };
        Ok(JoinResponse::Peer { cluster: authority.cluster(), contact })
    }

    /// Wraps the command of a node at address `from`, so that applying it writes an audit record.
    fn audited(&self, from: String, action: String, command: Command) -> Envelope {
        let request = RequestId::from_uuid(Uuid::now_v7());
        let address = from.parse().ok().map(|it: SocketAddr| it.ip());
        let origin = Some(RequestOrigin { request, address, action });
        let actor = Actor::Unknown { address: from };
        Envelope { origin, ..Envelope::from_actor(self.clock.timestamp(), actor, command) }
    }

    /// Validates a join token before the join is proposed to Raft, so that requests with invalid
    /// tokens add no entries to the Raft log.
    async fn check(&self, redemption: &Redemption) -> Result<(), JoinRejection> {
        let now = self.clock.timestamp();
        if self.cluster.state().check_redemption(redemption, now).is_ok() {
            return Ok(());
        }
        // The join token may be so new that this member's copy of the cluster state lacks it. Get
        // the latest state with a linearizable read and check again.
        let view = self.cluster.read(Consistency::Linearizable).await;
        let view = view.map_err(|error| JoinRejection::Unavailable(error.to_string()))?;
        view.state.check_redemption(redemption, now).map_err(rejection_to_wire)
    }
}

/// Returns the certificates that `state` revokes.
pub(crate) fn revoked_in(state: &State) -> RevokedSet {
    RevokedSet {
        peers: state.revoked().copied().collect(),
        replaced: state.oldest_enrolments().map(|(host, at)| (Peer::Host(host), at)).collect(),
        first_member: state.last_restore().map(|from| from.first_member).unwrap_or_default(),
        ..RevokedSet::default()
    }
}

/// Returns the QUIC address of each control-plane member, except members that are being removed
/// from the cluster.
pub fn addresses(state: &State) -> Vec<MemberAddress> {
    state
        .members()
        .filter(|member| member.status.role != MemberRole::Leaving)
        .map(|member| MemberAddress {
            id: member.meta.id,
            cluster: member.spec.addresses.cluster.clone(),
        })
        .collect()
}

/// Converts the state machine's rejection to an error for the joining node. If a host's name is
/// taken, adds a hint on how to rejoin.
fn join_rejection(rejection: Rejection, request: &Redemption) -> JoinRejection {
    if rejection.code == RejectionCode::NameTaken && request.role == JoinRole::Host {
        return JoinRejection::Rejected(format!(
            "{rejection}, or rejoin the existing host: novacron token create --role host \
             --host {}",
            request.name
        ));
    }
    rejection_to_wire(rejection)
}

fn rejection_to_wire(rejection: Rejection) -> JoinRejection {
    match rejection.code {
        RejectionCode::TokenUnknown => JoinRejection::UnknownToken,
        RejectionCode::TokenExpired => JoinRejection::Expired,
        RejectionCode::TokenUsedUp => JoinRejection::UsedUp,
        RejectionCode::TokenWrongRole => JoinRejection::WrongRole,
        _ => JoinRejection::Rejected(rejection.message),
    }
}
