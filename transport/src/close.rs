//! Reasons for closing a session, and their QUIC application close codes.
//!
//! The codes are part of the protocol: add new ones, never change existing ones.

use novacron_protocol::wire::hello::HelloRejection;

/// Why a session ended. Sent to the peer in the QUIC `CONNECTION_CLOSE` frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    #[error("no longer needed")]
    Finished,
    #[error("shutting down")]
    ShuttingDown,
    /// The peer violated the protocol.
    #[error("protocol violation: {0}")]
    Violation(String),
    #[error("no common protocol version: {0}")]
    Version(String),
    #[error("peer belongs to another cluster")]
    WrongCluster,
    #[error("this identity was revoked; join again with a new token")]
    Revoked,
    #[error("the certificate expired and was not renewed")]
    Expired,
    #[error("cannot open a session without a client certificate")]
    NoCertificate,
    /// The peer exceeded its session limit, and this session was its oldest.
    #[error("replaced by a newer session")]
    Replaced,
    #[error("the certificate is from a CA that was retired by a rotation")]
    RetiredCa,
    #[error("the quota of the site's uplink is spent")]
    QuotaSpent,
    /// A close code that this release does not recognize.
    #[error("{text} (code {code})")]
    Other { code: u64, text: String },
}

/// Maximum length of a sent or received reason phrase, which must fit in one packet.
const TEXT_CHARS_MAX: usize = 200;

impl CloseReason {
    pub(crate) fn code(&self) -> u32 {
        match self {
            Self::Finished => 0,
            Self::ShuttingDown => 1,
            Self::Violation(_) => 2,
            Self::Version(_) => 3,
            Self::WrongCluster => 4,
            Self::Revoked => 5,
            Self::Expired => 6,
            Self::NoCertificate => 7,
            Self::Replaced => 8,
            Self::RetiredCa => 9,
            Self::QuotaSpent => 10,
            Self::Other { code, .. } => u32::try_from(*code).unwrap_or(u32::MAX),
        }
    }

    /// Returns the reason phrase for the QUIC `CONNECTION_CLOSE` frame.
    pub(crate) fn text(&self) -> String {
        let text = match self {
            Self::Violation(text) | Self::Version(text) | Self::Other { text, .. } => text.clone(),
            other => other.to_string(),
        };
        sanitize(&text)
    }

    /// Decodes the close code and reason phrase from a peer.
    pub(crate) fn from_wire(code: u64, text: &[u8]) -> Self {
        let text = sanitize(&String::from_utf8_lossy(text));
        match code {
            0 => Self::Finished,
            1 => Self::ShuttingDown,
            2 => Self::Violation(text),
            3 => Self::Version(text),
            4 => Self::WrongCluster,
            5 => Self::Revoked,
            6 => Self::Expired,
            7 => Self::NoCertificate,
            8 => Self::Replaced,
            9 => Self::RetiredCa,
            10 => Self::QuotaSpent,
            _ => Self::Other { code, text },
        }
    }
}

impl From<&HelloRejection> for CloseReason {
    fn from(rejection: &HelloRejection) -> Self {
        match rejection {
            HelloRejection::Version(_) => Self::Version(rejection.to_string()),
            HelloRejection::WrongCluster(_) => Self::WrongCluster,
            HelloRejection::Revoked => Self::Revoked,
        }
    }
}

/// Strips control characters and truncates untrusted text, so that it is safe to log.
fn sanitize(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn close_reasons_round_trip(
            code in prop_oneof![0_u64..12, 0..1_u64 << 62], text in prop::collection::vec(any::<u8>(), 0..300),
        ) {
            let reason = CloseReason::from_wire(code, &text);
            prop_assert!(reason.to_string().chars().all(|c| !c.is_control()));
            if code <= u64::from(u32::MAX) {
                let again = CloseReason::from_wire(reason.code().into(), reason.text().as_bytes());
                prop_assert_eq!(again, reason);
            }
        }
    }
}
