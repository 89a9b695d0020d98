//! Works out from the results of connection attempts why the control plane is unreachable.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_http::proxy::ProxyError;
use novacron_protocol::wire::hello::HelloRejection;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::uplink::{LocalUplink, MemberUplink, UplinkState};
use novacron_protocol::{MemberId, Millis, Timestamp, UtcTime};
use novacron_transport::pki::certificate::CertificateError;
use novacron_transport::web::WebError;
use novacron_transport::{CloseReason, ConnectError, Identity, LinkEvent, SessionError, renew};

use crate::route::own_address;

/// The latest result for each member. Times count from boot.
#[derive(Debug)]
pub(crate) struct UplinkDiagnosis {
    members: BTreeMap<MemberId, (UplinkState, String)>,
    /// When a session last ended, or else when the agent started.
    lost_at: Duration,
    has_connected: bool,
}

impl UplinkDiagnosis {
    pub(crate) fn new(now: Duration) -> Self {
        Self { members: BTreeMap::new(), lost_at: now, has_connected: false }
    }

    pub(crate) fn handle_link(
        &mut self,
        now: Duration,
        event: &LinkEvent,
        identity: &Identity,
        is_metered: bool,
    ) {
        let (member, state, detail) = match event {
            LinkEvent::Up(member, _) => {
                self.has_connected = true;
                (member, UplinkState::Connected, String::new())
            }
            LinkEvent::Down(member, SessionError::Closed(CloseReason::Finished)) if is_metered => {
                (member, UplinkState::Unused, String::new())
            }
            LinkEvent::Down(member, error) => {
                self.lost_at = now;
                (member, UplinkState::Connecting, error.to_string())
            }
            LinkEvent::Failed(member, error) => {
                (member, classify(error, renew::has_expired(identity)), error.to_string())
            }
        };
        self.members.insert(*member, (state, detail));
    }

    /// Describes the uplink to the current `members`. `clock` is the system clock.
    pub(crate) fn describe(
        &self,
        now: Duration,
        clock: Timestamp,
        members: &[MemberAddress],
        reaches_leader: bool,
    ) -> LocalUplink {
        let members = Vec::from_iter(members.iter().map(|member| {
            let known = self.members.get(&member.id).cloned();
            let (state, detail) = known.unwrap_or((UplinkState::Connecting, String::new()));
            MemberUplink { address: member.cluster.to_string(), state, detail }
        }));
        let best = members.iter().map(|it| it.state).max().unwrap_or(UplinkState::Connecting);
        let has_session = best == UplinkState::Connected;
        let state = if has_session && !reaches_leader { UplinkState::NoLeader } else { best };
        LocalUplink {
            state,
            explanation: state.explanation().to_owned(),
            down_for_ms: (!has_session).then(|| Millis::from(now.saturating_sub(self.lost_at))),
            has_connected: self.has_connected,
            clock: UtcTime(clock),
            members,
            quota_spent_until: None,
        }
    }
}

/// `has_expired` tells whether this host's own certificate has.
pub(crate) fn classify(error: &ConnectError, has_expired: bool) -> UplinkState {
    let out_of_date =
        [CertificateError::Expired.to_string(), CertificateError::NotYetValid.to_string()];
    match error {
        ConnectError::Unresolved(_) => UplinkState::NameNotResolved,
        ConnectError::Unreachable { addr, .. } if own_address([*addr]).is_none() => {
            UplinkState::NoRoute
        }
        ConnectError::Unreachable { .. }
        | ConnectError::Blocked(
            WebError::Absent(_) | WebError::Proxy(ProxyError::Upstream { .. }),
        ) => UplinkState::NoAnswer,
        ConnectError::Blocked(WebError::Proxy(ProxyError::Unreachable { .. })) => {
            UplinkState::ProxyUnreachable
        }
        ConnectError::Blocked(WebError::Proxy(ProxyError::Credentials { .. })) => {
            UplinkState::ProxyCredentials
        }
        ConnectError::Blocked(
            WebError::Proxy(ProxyError::Refused { .. }) | WebError::NoWebSocket { .. },
        ) => UplinkState::ProxyRefused,
        ConnectError::Blocked(WebError::CaptivePortal { .. }) => UplinkState::CaptivePortal,
        ConnectError::Untrusted { detail, .. } if out_of_date.contains(detail) => {
            UplinkState::WrongClock
        }
        ConnectError::Untrusted { .. } => UplinkState::Untrusted,
        // The agent dials the member that it has found next.
        ConnectError::WrongMember { .. } => UplinkState::Connecting,
        ConnectError::NotAccepted { .. } if has_expired => UplinkState::CertificateExpired,
        ConnectError::Rejected { rejection: HelloRejection::Revoked, .. } => UplinkState::Removed,
        ConnectError::NotAccepted { .. }
        | ConnectError::Rejected { .. }
        | ConnectError::Violation { .. } => UplinkState::Refused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_certificate_is_blamed_only_if_a_member_answers() {
        let addr = "127.0.0.1:7410".parse().unwrap();
        let untrusted = |problem: CertificateError| ConnectError::Untrusted {
            addr,
            detail: problem.to_string(),
        };
        let refused = || ConnectError::NotAccepted { addr, detail: String::new() };
        let silent = ConnectError::Unreachable { addr, detail: String::new() };
        for (error, has_expired, state) in [
            (silent, true, UplinkState::NoAnswer),
            (untrusted(CertificateError::Expired), true, UplinkState::WrongClock),
            (untrusted(CertificateError::NotYetValid), false, UplinkState::WrongClock),
            (untrusted(CertificateError::NotSigned), false, UplinkState::Untrusted),
            (refused(), true, UplinkState::CertificateExpired),
            (refused(), false, UplinkState::Refused),
        ] {
            assert_eq!(classify(&error, has_expired), state, "{error}");
        }
    }

    #[test]
    fn uplink_has_the_state_of_its_best_member() {
        let members = [1, 2].map(|id| MemberAddress {
            id: MemberId(id),
            cluster: "127.0.0.1:7410".parse().unwrap(),
        });
        let mut diagnosis = UplinkDiagnosis::new(Duration::from_secs(1));
        diagnosis.members.insert(MemberId(1), (UplinkState::NoAnswer, String::new()));
        let describe = |diagnosis: &UplinkDiagnosis| {
            let uplink = diagnosis.describe(Duration::from_secs(3), Timestamp(0), &members, false);
            (uplink.state, uplink.down_for_ms)
        };
        assert_eq!(describe(&diagnosis), (UplinkState::NoAnswer, Some(Millis(2_000))));
        diagnosis.members.insert(MemberId(2), (UplinkState::Connected, String::new()));
        assert_eq!(describe(&diagnosis), (UplinkState::NoLeader, None));
    }
}
