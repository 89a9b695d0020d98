//! Lease timing shared by agents and members.
//!
//! A lease is a host's right to run its HA-protected VMs. It starts when the agent sends the
//! heartbeat that the leader then acknowledges, measured on the agent's clock. Clocks of different
//! machines are never compared; only their rates must be close. All nodes must use the same
//! durations, so they are not configurable:
//!
//! | time since the heartbeat | event |
//! |---|---|
//! | `TTL - FENCE_MARGIN` | the agent forces protected VMs off |
//! | `TTL - KILL_MARGIN` | the fencer kills any that still run |
//! | `TTL` | the lease expires |
//! | `EXPIRED_AFTER` | other hosts may start the VMs |

use std::time::Duration;

use crate::vm::{HaPolicy, OnDisconnect, VmSpec};

/// How long a lease lasts. Longer than an election and a few lost packets, short enough that a lost
/// host's VMs run elsewhere within half a minute.
pub const TTL: Duration = Duration::from_secs(20);

/// How long before lease expiry the agent forces off the VMs that need the lease. A healthy libvirt
/// destroys a domain in well under a second.
pub const FENCE_MARGIN: Duration = Duration::from_secs(5);

/// How long before lease expiry the fencer kills the VMs that need the lease. The fencer is a
/// watchdog process that works without the agent and libvirt.
pub const KILL_MARGIN: Duration = Duration::from_secs(1);

/// Tolerated clock rate difference between machines, in permille. For comparison, a quartz
/// oscillator is off by about 0.1 permille, and NTP slews a clock by at most 0.5 permille.
const DRIFT_PERMILLE: u64 = 10;

/// Time since a host's last heartbeat, on a member's clock, after which its lease has certainly
/// expired.
pub const EXPIRED_AFTER: Duration = Duration::from_millis(TTL.as_secs() * (1000 + DRIFT_PERMILLE));

/// Maximum heartbeat interval, chosen so that a lease survives several lost heartbeats.
pub const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Returns the time at which a VM's lease expires: [`TTL`] after the later of the two arguments.
/// `protected_since` is the time at which the VM began to need a lease.
pub fn expiry(renewed_at: Option<Duration>, protected_since: Option<Duration>) -> Duration {
    renewed_at.max(protected_since).map_or(Duration::ZERO, |begin| begin + TTL)
}

impl VmSpec {
    /// Whether the VM runs only while its host holds a lease.
    pub fn needs_lease(&self) -> bool {
        self.ha == HaPolicy::Restart || self.on_disconnect == OnDisconnect::Fence
    }
}
