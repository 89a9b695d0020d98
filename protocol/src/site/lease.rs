//! Timing of host leases.
//!
//! A lease is a host's time-limited right to run its high-availability (HA) VMs. Other hosts of its
//! site grant it, and it counts from the time at which the holder asked. Clocks of different
//! machines are never compared; only their rates must be close.
//!
//! | part of the lease's duration | event |
//! |--:|---|
//! | 10 % | the holder asks again |
//! | 25 % | the holder replaces the voters that have not answered |
//! | 75 % | the agent forces the HA VMs off |
//! | 90 % | a watchdog process (the fencer) kills HA VMs that still run |
//! | 101 % | other hosts may start the VMs |

use std::time::Duration;

use bincode::{Decode, Encode};

use crate::Millis;
use crate::vm::{OnDisconnect, VmSpec};

/// The shortest lease of a host with a hardware watchdog, which needs 10 s to reset the host.
pub const WITH_WATCHDOG: Millis = Millis(20_000);
/// The shortest lease of a host whose agent is stopping. The agent must be back within it.
pub const WHILE_STOPPED: Millis = Millis(120_000);

/// Tolerated clock rate difference between machines, in permille. For comparison, a quartz
/// oscillator is off by about 0.1 permille, and NTP slews a clock by at most 0.5 permille.
const DRIFT_PERMILLE: u64 = 10;

/// The end of a host's lease, on that host's monotonic clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct HostLease {
    pub expires_at: Duration,
    /// The lease's full length, which determines the margins.
    pub duration: Duration,
}

impl HostLease {
    /// The lease of a host that may not run HA VMs.
    pub const NONE: Self = Self { expires_at: Duration::ZERO, duration: Duration::ZERO };
    /// The lease of a host whose VMs no other host can take over.
    pub const UNLIMITED: Self = Self { expires_at: Duration::MAX, duration: Duration::ZERO };

    /// Returns the lease that lasts `duration` from the time `start`.
    pub fn starting_at(start: Duration, duration: Millis) -> Self {
        Self { expires_at: start + Duration::from(duration), duration: duration.into() }
    }

    /// The time at which the agent forces the HA VMs off.
    pub fn stop_at(self) -> Duration {
        self.expires_at.saturating_sub(self.duration / 4)
    }

    /// The time at which the fencer kills the HA VMs. It works without the agent and libvirt.
    pub fn kill_at(self) -> Duration {
        self.expires_at.saturating_sub(self.duration / 10)
    }

    /// Returns the lease that expires first.
    #[must_use]
    pub fn shorter(self, other: Self) -> Self {
        if other.expires_at < self.expires_at { other } else { self }
    }

    /// Returns the lease that expires last.
    #[must_use]
    pub fn longer(self, other: Self) -> Self {
        if other.expires_at > self.expires_at { other } else { self }
    }
}

/// Returns the time after a grant, on the voter's clock, at which a lease of `duration` has
/// certainly expired.
pub fn expired_after(duration: Millis) -> Duration {
    Duration::from_micros(duration.0.saturating_mul(1_000 + DRIFT_PERMILLE))
}

/// Returns the interval at which a host renews a lease of `duration`.
pub fn renewal_interval(duration: Millis) -> Duration {
    Duration::from(duration) / 10
}

/// Returns the time without an answer after which a host replaces a voter.
pub fn voter_timeout(duration: Millis) -> Duration {
    Duration::from(duration) / 4
}

/// Returns the time for which a synchronous replica can be promoted on the word of a BMC, after it was
/// last seen connected. The BMC is first asked after a lease of `duration`.
pub fn bmc_window(duration: Millis) -> Duration {
    Duration::from(duration) + Duration::from_secs(10)
}

/// Returns the time after which a host that has lost a synchronous replica knows that its
/// [`bmc_window`] has closed. The other host notices the loss within [`voter_timeout`] and two pings.
pub fn bmc_hold(duration: Millis) -> Duration {
    bmc_window(duration) + 2 * voter_timeout(duration) + Duration::from_secs(3)
}

impl VmSpec {
    /// Whether the VM starts only while its host holds a lease. It also stops when the lease
    /// expires, unless its storage fences.
    pub fn needs_lease(&self) -> bool {
        self.ha.fails_over() || self.on_disconnect == OnDisconnect::Fence
    }
}
