//! A host's diagnosis of its connection to the control plane, for a person on site.

use serde::{Deserialize, Serialize};

use crate::{Millis, UtcTime};

/// The state of a host's connection to the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalUplink {
    /// The state of the member with which the host got furthest.
    pub state: UplinkState,
    /// See [`UplinkState::explanation`].
    pub explanation: String,
    /// How long the host has had no session to any member. `None` while it has one.
    pub down_for_ms: Option<Millis>,
    /// Whether this agent process has had a session. If not, the outage may be older.
    pub has_connected: bool,
    /// The host's system clock.
    pub clock: UtcTime,
    pub members: Vec<MemberUplink>,
    /// When the site's data quota renews, if it is used up.
    pub quota_spent_until: Option<UtcTime>,
}

/// The state of a host's connection to one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberUplink {
    pub address: String,
    pub state: UplinkState,
    /// The last error. Empty while connected.
    pub detail: String,
}

/// How far a host gets when it connects to the control plane, from the first step to the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[derive(strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum UplinkState {
    /// The host has closed its session to a follower, because its uplink is metered.
    Unused,
    Connecting,
    NameNotResolved,
    NoRoute,
    ProxyUnreachable,
    NoAnswer,
    ProxyCredentials,
    ProxyRefused,
    CaptivePortal,
    Untrusted,
    WrongClock,
    Refused,
    CertificateExpired,
    Removed,
    /// The host has a session to a member, but none to a leader.
    NoLeader,
    Connected,
}

impl UplinkState {
    /// Says what the host has observed, and what a person can do about it.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Unused | Self::Connecting => {
                "this host is trying to connect to the control plane"
            }
            Self::NameNotResolved => {
                "this host cannot look up the name of the control plane; check the router, its \
                 internet connection and the DNS server"
            }
            Self::NoRoute => {
                "this host has no route to the control plane; check its network cable, address \
                 and gateway"
            }
            Self::NoAnswer => {
                "the control plane does not answer; the router, the internet connection, a \
                 firewall or the control plane itself may be the cause"
            }
            Self::ProxyUnreachable => {
                "this host cannot reach its proxy; check the proxy and its address in this host's \
                 configuration"
            }
            Self::ProxyCredentials => {
                "the proxy does not accept this host's user name and password; call your administrator"
            }
            Self::ProxyRefused => {
                "the proxy does not allow WebSocket connections to the control plane; call your \
                 administrator"
            }
            Self::CaptivePortal => {
                "a captive portal answers in place of the control plane; log in to this network \
                 with a browser, or exempt this host from the portal"
            }
            Self::Untrusted => {
                "something answers at the control plane's address, but this host does not trust \
                 its certificate; call your administrator"
            }
            Self::WrongClock => {
                "the control plane's certificate is not valid at the time on this host's clock; \
                 check that clock"
            }
            Self::Refused => {
                "the control plane answers, but refuses the connection; call your administrator"
            }
            Self::CertificateExpired => {
                "the control plane answers, but this host's certificate has expired; the host \
                 asks for a new one, and must join again if that is refused"
            }
            Self::Removed => {
                "the control plane has revoked or removed this host; call your administrator"
            }
            Self::NoLeader => {
                "this host reaches the control plane, but no leader of it, so nothing can be \
                 changed from there"
            }
            Self::Connected => "this host is connected to the control plane",
        }
    }
}
