//! Checks the credentials that people on site present, and throttles wrong guesses.
//!
//! Each client address has its own budget, so that one client cannot lock out another. No decision
//! depends on the wall clock, which may be wrong after months offline.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use novacron_protocol::site::credential::{DesiredCredential, SiteSecret};

/// Wrong guesses that an address may make at once.
const GUESS_BURST: u32 = 10;
/// Time in which an address earns another guess.
const GUESS_INTERVAL: Duration = Duration::from_secs(6);
/// Number of addresses that are tracked. Beyond it, the one with the most guesses left is dropped.
const ADDRESSES_MAX: usize = 1_024;
/// Shortest time between two reports of wrong guesses. A host keeps a limited number of events, and
/// a stranger must not displace the records of actions.
const REPORT_INTERVAL: Duration = Duration::from_secs(86_400);

/// Why a credential is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GateRejection {
    #[error("this host does not accept the credential: it is wrong, revoked, or for another site")]
    Wrong,
    #[error("too many wrong credentials from this address; try again in a few seconds")]
    Throttled,
}

/// The wrong guesses so far. All times are on the host's monotonic clock.
#[derive(Debug, Default)]
pub struct SiteGate {
    /// When each address has its full budget again.
    refilled_at: BTreeMap<IpAddr, Duration>,
    unreported: u64,
    report_at: Duration,
}

impl SiteGate {
    /// Finds the credential whose secret is `text`.
    ///
    /// # Errors
    /// If there is none. A client without guesses left is refused even with a correct secret.
    pub fn check(
        &mut self,
        now: Duration,
        client: IpAddr,
        text: &str,
        credentials: &[DesiredCredential],
    ) -> Result<DesiredCredential, GateRejection> {
        let refilled_at = self.refilled_at.get(&client).map_or(now, |at| now.max(*at));
        if refilled_at + GUESS_INTERVAL > now + GUESS_INTERVAL * GUESS_BURST {
            return Err(GateRejection::Throttled);
        }
        if let Ok(secret) = text.parse::<SiteSecret>()
            && let Some(found) = credentials.iter().find(|it| it.digest.matches(&secret.digest()))
        {
            return Ok(found.clone());
        }
        self.unreported += 1;
        self.refilled_at.insert(client, refilled_at + GUESS_INTERVAL);
        if self.refilled_at.len() > ADDRESSES_MAX
            && let Some((_, address)) = self.refilled_at.iter().map(|(it, at)| (*at, *it)).min()
        {
            self.refilled_at.remove(&address);
        }
        Err(GateRejection::Wrong)
    }

    /// Returns the number of wrong guesses since the last report, if another report is due.
    pub fn poll_report(&mut self, now: Duration) -> Option<u64> {
        if self.unreported == 0 || now < self.report_at {
            return None;
        }
        self.report_at = now + REPORT_INTERVAL;
        Some(std::mem::take(&mut self.unreported))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: SiteSecret = SiteSecret(1);
    const WRONG: SiteSecret = SiteSecret(2);

    fn check(
        gate: &mut SiteGate,
        now: Duration,
        client: u32,
        secret: SiteSecret,
    ) -> Result<(), GateRejection> {
        let known = [DesiredCredential { name: "key".parse().unwrap(), digest: RIGHT.digest() }];
        gate.check(now, IpAddr::V4(client.into()), &secret.to_string(), &known).map(drop)
    }

    #[test]
    fn wrong_guesses_throttle_only_their_address() {
        let (mut gate, now) = (SiteGate::default(), Duration::ZERO);
        for _ in 0..GUESS_BURST {
            assert_eq!(check(&mut gate, now, 1, RIGHT), Ok(()));
            assert_eq!(check(&mut gate, now, 1, WRONG), Err(GateRejection::Wrong));
        }
        assert_eq!(check(&mut gate, now, 1, RIGHT), Err(GateRejection::Throttled));
        assert_eq!(check(&mut gate, now, 2, RIGHT), Ok(()));
        assert_eq!(check(&mut gate, GUESS_INTERVAL, 1, WRONG), Err(GateRejection::Wrong));
        assert_eq!(check(&mut gate, GUESS_INTERVAL, 1, WRONG), Err(GateRejection::Throttled));
    }

    #[test]
    fn many_addresses_cause_bounded_memory_and_one_report_a_day() {
        let (mut gate, mut reports) = (SiteGate::default(), Vec::new());
        for client in 0..2_000 {
            assert_eq!(check(&mut gate, Duration::ZERO, client, WRONG), Err(GateRejection::Wrong));
            reports.extend(gate.poll_report(Duration::ZERO));
        }
        reports.extend(gate.poll_report(REPORT_INTERVAL));
        assert_eq!(reports, [1, 1_999]);
        assert_eq!(gate.refilled_at.len(), ADDRESSES_MAX);
    }
}
