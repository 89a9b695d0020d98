//! Rate and concurrency limits per user and project, and throttling of password logins.
//!
//! Each member counts separately. Every refusal is a 429 with `Retry-After`.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use governor::clock::Clock as _;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use novacron_api::ProblemCode;
use novacron_controlplane_core::resources::identity::project::Project;
use novacron_protocol::{Digest, Name, ObjectId, UserId};
use parking_lot::Mutex;

use super::hash_queue::{HashQueue, HashTicket};
use crate::api::http::ApiError;
use crate::api::http::concurrency::{ConcurrencyLimit, ConcurrencyPermit, network_of};
use crate::config::{LimitsConfig, nonzero};

/// An idle user or project may send this many seconds' worth of requests at once.
const BURST_S: NonZeroU32 = nonzero(4);
const PUBLIC_PER_ADDRESS: Quota = per_second(nonzero(20));
/// A quarter of the calls that a member makes to the OIDC provider at once.
const PUBLIC_IN_FLIGHT_PER_ADDRESS: NonZeroU32 = nonzero(8);
/// Each invalid token can cost a linearizable read and log space. A valid one is accepted even from
/// an address that is over this limit.
pub(super) const INVALID_TOKENS_PER_ADDRESS: Quota = per_minute(20, 20);
const LOGINS_PER_ADDRESS: Quota = per_minute(60, 60);
const LOGINS_PER_ADDRESS_AND_USER: Quota = per_minute(1, 20);
/// Several times [`LOGINS_PER_ADDRESS_AND_USER`], so that one address cannot exhaust it.
const LOGINS_PER_USER: Quota = per_minute(5, 100);
const LOGINS_PER_DEVICE: Quota = per_minute(1, 20);
/// Several times [`LOGINS_PER_DEVICE`], so that one stolen device cannot exhaust it.
const KNOWN_DEVICE_LOGINS_PER_USER: Quota = per_minute(5, 100);
const CREDENTIAL_CHANGES_PER_USER: Quota = per_minute(1, 20);
/// Size at which a table of rate limiters is reset. It exceeds both the number of hash slots and
/// the number of users or projects, so only the entries of deleted objects can fill a table.
const LIMITERS_MAX: usize = 100_000;
/// `Retry-After` of a concurrency limit, for which the real waiting time is unknown.
const BUSY_RETRY: Duration = Duration::from_secs(1);

/// Counts a request or stream as open until it is dropped.
pub(crate) type RequestPermit = ConcurrencyPermit<UserId>;
/// Counts an unauthenticated request as open until it is dropped.
pub(crate) type PublicPermit = ConcurrencyPermit<IpAddr>;

/// The API limits of one member.
#[derive(Debug)]
pub(crate) struct RateLimits {
    config: LimitsConfig,
    users: LimiterTable<UserId>,
    projects: LimiterTable<ObjectId>,
    requests: ConcurrencyLimit<UserId>,
    streams: ConcurrencyLimit<UserId>,
    public: HashedLimiter,
    public_requests: ConcurrencyLimit<IpAddr>,
    logins_by_address: HashedLimiter,
    logins_by_address_and_user: HashedLimiter,
    logins_by_user: HashedLimiter,
    logins_by_device: HashedLimiter,
    known_device_logins: LimiterTable<Name>,
    credential_changes: LimiterTable<UserId>,
    // Separate hashing queues keep a flood of guesses from delaying trusted clients.
    new_device_hashing: HashQueue,
    known_device_hashing: HashQueue,
    new_password_hashing: HashQueue,
    refusals: AtomicU64,
}

impl RateLimits {
    pub(crate) fn new(config: LimitsConfig) -> Self {
        Self {
            users: LimiterTable::new(),
            projects: LimiterTable::new(),
            requests: ConcurrencyLimit::new(config.user_requests_in_flight),
            streams: ConcurrencyLimit::new(config.user_streams),
            public: HashedLimiter::new(PUBLIC_PER_ADDRESS),
            public_requests: ConcurrencyLimit::new(PUBLIC_IN_FLIGHT_PER_ADDRESS),
            logins_by_address: HashedLimiter::new(LOGINS_PER_ADDRESS),
            logins_by_address_and_user: HashedLimiter::new(LOGINS_PER_ADDRESS_AND_USER),
            logins_by_user: HashedLimiter::new(LOGINS_PER_USER),
            logins_by_device: HashedLimiter::new(LOGINS_PER_DEVICE),
            known_device_logins: LimiterTable::new(),
            credential_changes: LimiterTable::new(),
            new_device_hashing: HashQueue::new(),
            known_device_hashing: HashQueue::new(),
            new_password_hashing: HashQueue::new(),
            refusals: AtomicU64::new(0),
            config,
        }
    }

    /// Counts an authenticated request.
    ///
    /// # Errors
    /// 429 if the user exceeds the request rate or has too many requests in flight.
    pub(crate) fn admit(&self, user: UserId) -> Result<RequestPermit, ApiError> {
        let rate = self.config.user_requests_per_second;
        self.users.check(user, per_second(rate)).map_err(|wait| {
            self.refuse(wait, format!("a user may send at most {rate} requests per second"))
        })?;
        self.requests.try_acquire(user).ok_or_else(|| {
            let max = self.config.user_requests_in_flight;
            self.refuse(BUSY_RETRY, format!("a user may have at most {max} requests in flight"))
        })
    }

    /// Counts a request in `project`. Call it after authorization, so that outsiders cannot use up
    /// the project's budget.
    ///
    /// # Errors
    /// 429 if the project exceeds its request rate.
    pub(crate) fn admit_project(&self, project: &Project) -> Result<(), ApiError> {
        let rate = project.spec.requests_per_second.and_then(NonZeroU32::new);
        let rate = rate.unwrap_or(self.config.project_requests_per_second);
        self.projects.check(project.meta.id, per_second(rate)).map_err(|wait| {
            let name = &project.meta.name;
            self.refuse(wait, format!("project {name} allows at most {rate} requests per second"))
        })
    }

    /// Counts an event stream or console.
    ///
    /// # Errors
    /// 429 if the user has too many of them open.
    pub(crate) fn admit_stream(&self, user: UserId) -> Result<RequestPermit, ApiError> {
        self.streams.try_acquire(user).ok_or_else(|| {
            let max = self.config.user_streams;
            let detail = format!("a user may have at most {max} event streams and consoles open");
            self.refuse(BUSY_RETRY, detail)
        })
    }

    /// Counts an expensive unauthenticated request.
    ///
    /// # Errors
    /// 429 if the address sends too many.
    pub(crate) fn admit_public(&self, address: IpAddr) -> Result<PublicPermit, ApiError> {
        let refuse = |wait| self.refuse(wait, "too many login requests from this address");
        let address = network_of(address);
        self.public.check(address).map_err(refuse)?;
        self.public_requests.try_acquire(address).ok_or_else(|| refuse(BUSY_RETRY))
    }

    /// Counts a password attempt. Counting before the result is known also limits parallel and
    /// cancelled guesses.
    ///
    /// `device` identifies a client that proved an earlier login as `user`. Such clients share no
    /// budget with others, as in OWASP's "Slow Down Online Guessing Attacks with Device Cookies".
    ///
    /// # Errors
    /// 429 after too many attempts, whether or not the user exists.
    pub(crate) fn admit_login(
        &self,
        address: IpAddr,
        user: &Name,
        device: Option<Digest>,
    ) -> Result<HashTicket, ApiError> {
        let refuse = |wait| {
            self.refuse(wait, "too many login attempts")
                .hint("wait, log in from a device that you have used before, or use an API token")
        };
        if let Some(device) = device {
            self.logins_by_device.check(device.0).map_err(refuse)?;
            let quota = KNOWN_DEVICE_LOGINS_PER_USER;
            self.known_device_logins.check(user.clone(), quota).map_err(refuse)?;
            return Ok(self.known_device_hashing.ticket(user));
        }
        // Check the user's budget last, so that attempts refused for their address do not drain it.
        let address = network_of(address);
        self.logins_by_address.check(address).map_err(refuse)?;
        self.logins_by_address_and_user.check((address, user)).map_err(refuse)?;
        self.logins_by_user.check(user).map_err(refuse)?;
        Ok(self.new_device_hashing.ticket(address))
    }

    /// Counts a check of the password or a TOTP code before a change. It has its own budget, so
    /// that a stolen token cannot block its user's logins.
    ///
    /// # Errors
    /// 429 after too many attempts.
    pub(crate) fn admit_credential_change(&self, user: UserId) -> Result<HashTicket, ApiError> {
        let checked = self.credential_changes.check(user, CREDENTIAL_CHANGES_PER_USER);
        checked.map_err(|wait| self.refuse(wait, "too many attempts to change credentials"))?;
        Ok(self.hash_ticket(user))
    }

    /// Lets the authenticated user `caller` hash a new password.
    pub(crate) fn hash_ticket(&self, caller: UserId) -> HashTicket {
        self.new_password_hashing.ticket(caller)
    }

    /// Returns the number of requests refused since the member started.
    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    fn refuse(&self, wait: Duration, detail: impl Into<String>) -> ApiError {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        ApiError::new(ProblemCode::TooManyRequests, detail).retry_after(wait)
    }
}

const fn per_second(rate: NonZeroU32) -> Quota {
    Quota::per_second(rate).allow_burst(rate.saturating_mul(BURST_S))
}

const fn per_minute(rate: u32, burst: u32) -> Quota {
    Quota::per_minute(nonzero(rate)).allow_burst(nonzero(burst))
}

/// A rate limiter for each key, each with its own quota.
#[derive(Debug)]
struct LimiterTable<K>(Mutex<HashMap<K, (Quota, DefaultDirectRateLimiter)>>);

impl<K: Hash + Eq> LimiterTable<K> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Counts one request, or returns the time until one is allowed.
    fn check(&self, key: K, quota: Quota) -> Result<(), Duration> {
        let mut table = self.0.lock();
        if table.len() >= LIMITERS_MAX {
            table.clear();
        }
        let unused = || (quota, RateLimiter::direct(quota));
        let entry = table.entry(key).or_insert_with(unused);
        if entry.0 != quota {
            *entry = unused();
        }
        entry.1.check().map_err(|until| until.wait_time_from(entry.1.clock().now()))
    }
}

/// A rate limiter for keys that an attacker chooses. A keyed hash maps them to 65,536 slots, which
/// bounds memory without eviction. Otherwise a flood of new keys could reset an exhausted budget.
#[derive(Debug)]
pub(super) struct HashedLimiter {
    quota: Quota,
    hasher: RandomState,
    slots: LimiterTable<u16>,
}

impl HashedLimiter {
    pub(super) fn new(quota: Quota) -> Self {
        Self { quota, hasher: RandomState::new(), slots: LimiterTable::new() }
    }

    pub(super) fn check(&self, key: impl Hash) -> Result<(), Duration> {
        self.slots.check(self.hasher.hash_one(key) as u16, self.quota)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use uuid::Uuid;

    use super::*;
    use crate::api::auth::hash_queue::HashPermit;

    /// Attempts a login as `admin`. Returns `None` if it is refused or has to wait.
    fn attempt(limits: &RateLimits, host: u8, known_device: bool) -> Option<HashPermit> {
        let (address, user) = (IpAddr::from([192, 0, 2, host]), "admin".parse().unwrap());
        let device = known_device.then_some(Digest([host; 32]));
        limits.admit_login(address, &user, device).ok()?.wait().now_or_never()
    }

    #[test]
    fn guesses_from_one_address_do_not_lock_out_other_addresses() {
        let limits = RateLimits::new(LimitsConfig::default());
        let admitted = (0..1_000).filter(|_| attempt(&limits, 1, false).is_some()).count();
        assert!((20..30).contains(&admitted), "{admitted}");
        // Try two addresses, because one might share the attacker's hash slot.
        assert!((2..=3).any(|host| attempt(&limits, host, false).is_some()));
    }

    #[test]
    fn guesses_from_many_addresses_are_throttled_but_spare_known_devices() {
        let limits = RateLimits::new(LimitsConfig::default());
        let admitted = (0..=255).filter(|host| attempt(&limits, *host, false).is_some()).count();
        assert!((100..150).contains(&admitted), "{admitted}");
        assert!(attempt(&limits, 1, true).is_some());
        assert!((0..100).any(|_| attempt(&limits, 1, true).is_none()));
    }

    #[test]
    fn one_device_does_not_lock_out_the_users_other_devices() {
        let limits = RateLimits::new(LimitsConfig::default());
        let admitted = (0..1_000).filter(|_| attempt(&limits, 1, true).is_some()).count();
        assert!((20..30).contains(&admitted), "{admitted}");
        assert!((2..=3).any(|host| attempt(&limits, host, true).is_some()));
    }

    #[test]
    fn known_devices_do_not_queue_behind_new_ones() {
        let limits = RateLimits::new(LimitsConfig::default());
        let _hashing = attempt(&limits, 1, false).unwrap();
        assert!(attempt(&limits, 2, false).is_none());
        assert!(attempt(&limits, 2, true).is_some());
    }

    #[test]
    fn one_address_cannot_occupy_all_calls_to_the_oidc_provider() {
        let limits = RateLimits::new(LimitsConfig::default());
        let admit = |host: u8| limits.admit_public(IpAddr::from([192, 0, 2, host])).ok();
        let open: Vec<_> = (0..32).filter_map(|_| admit(1)).collect();
        assert!(admit(2).is_some());
        assert_eq!(open.len(), 8);
    }

    #[test]
    fn requests_in_flight_are_limited_per_user() {
        let config = LimitsConfig { user_requests_in_flight: nonzero(1), ..Default::default() };
        let limits = RateLimits::new(config);
        let [busy, other] = [1, 2].map(|id| UserId::from_uuid(Uuid::from_u128(id)));
        let _open = limits.admit(busy).unwrap();
        assert_eq!(limits.admit(busy).unwrap_err().retry_after, Some(BUSY_RETRY));
        assert!(limits.admit(other).is_ok());
    }
}
