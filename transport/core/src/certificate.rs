//! Timing of certificate renewals and their retries.

use std::time::Duration;

use novacron_protocol::Timestamp;

/// Validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValidityPeriod {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// Lower bound of the retry interval for certificate renewal. It keeps retries from overloading a
/// control plane that is already failing.
const RETRY_MIN: Duration = Duration::from_millis(500);
/// Upper bound of the retry interval for certificate renewal, so that renewal succeeds soon after a
/// fault is fixed.
const RETRY_MAX: Duration = Duration::from_secs(15 * 60);
/// Upper bound of the retry interval after expiry, when the node is cut off from the cluster.
const EXPIRED_RETRY_MAX: Duration = Duration::from_secs(30);

impl ValidityPeriod {
    /// Returns the time until the certificate should be renewed. Renewal is due after two thirds of
    /// the certificate's lifetime, plus a random delay of up to 1/30 of the lifetime. The delay
    /// spreads out the renewals of certificates that were issued at the same time.
    pub fn renew_in(&self, now: Timestamp, entropy: u64) -> Duration {
        let lifetime = Duration::from(self.not_after - self.not_before);
        let due = lifetime * 2 / 3 + crate::jitter(lifetime / 30, entropy);
        due.saturating_sub((now - self.not_before).into())
    }

    /// Returns the delay before retrying a failed renewal: a tenth of the remaining validity,
    /// clamped and jittered, so that retries become more frequent near expiry. After expiry they
    /// slow down again, because a revoked host retries indefinitely.
    pub fn retry_in(&self, now: Timestamp, entropy: u64) -> Duration {
        let remaining = self.remaining(now);
        let overdue = Duration::from(now - self.not_after);
        let step =
            (remaining / 10 + (overdue / 10).min(EXPIRED_RETRY_MAX)).clamp(RETRY_MIN, RETRY_MAX);
        step / 2 + crate::jitter(step / 2, entropy)
    }

    /// Returns the time until expiry, or zero if the certificate has expired.
    pub fn remaining(&self, now: Timestamp) -> Duration {
        (self.not_after - now).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const DAY: ValidityPeriod =
        ValidityPeriod { not_before: Timestamp(1_000), not_after: Timestamp(1_000 + 24 * HOUR_MS) };

    fn at(hours: u64) -> Timestamp {
        Timestamp(1_000 + hours * HOUR_MS)
    }

    #[test]
    fn renewal_is_due_at_two_thirds_of_lifetime() {
        assert_eq!(DAY.renew_in(at(0), 0), Duration::from_secs(16 * 3600));
        assert_eq!(DAY.renew_in(at(15), 0), Duration::from_secs(3600));
        assert_eq!(DAY.renew_in(at(17), 0), Duration::ZERO);
        assert_eq!(DAY.renew_in(at(99), u64::MAX), Duration::ZERO);
    }

    #[test]
    fn jitter_is_at_most_a_thirtieth_of_lifetime() {
        let latest = DAY.renew_in(at(0), u64::MAX);
        assert_eq!(latest, Duration::from_secs(16 * 3600 + 48 * 60));
    }

    #[test]
    fn clock_before_validity_waits_two_thirds_of_lifetime() {
        assert_eq!(DAY.renew_in(Timestamp(0), 0), Duration::from_secs(16 * 3600));
    }

    #[test]
    fn retries_become_more_frequent_near_expiry() {
        assert_eq!(DAY.retry_in(at(16), u64::MAX), RETRY_MAX);
        assert_eq!(DAY.retry_in(at(23), u64::MAX), Duration::from_secs(360));
        assert_eq!(DAY.retry_in(at(23), 0), Duration::from_secs(180));
        assert_eq!(DAY.retry_in(at(24), u64::MAX), RETRY_MIN);
        assert_eq!(DAY.retry_in(at(25), u64::MAX), EXPIRED_RETRY_MAX);
    }
}
