//! Timing of host leases, shared by agents and members.
//!
//! A lease is a host's time-limited right to run its high-availability (HA) VMs. The leader renews
//! the lease by acknowledging a heartbeat. The lease then counts from the time at which the agent
//! sent that heartbeat, on the agent's clock. Clocks of different machines are never compared; only
//! their rates must be close.
//!
//! All nodes must use the same durations, so they are not configurable:
//!
//! | time since the heartbeat | event |
//! |---|---|
//! | `TTL - FENCE_MARGIN` | the agent forces the HA VMs off |
//! | `TTL - KILL_MARGIN` | a watchdog process (the fencer) kills HA VMs that still run |
//! | `TTL` | the lease expires |
//! | `EXPIRED_AFTER` | other hosts may start the VMs |

use std::time::Duration;

use crate::vm::{OnDisconnect, VmSpec};

/// Duration of a host's lease to run high-availability VMs. It is long enough to outlast a Raft
/// election and a few lost packets. It is short enough that the VMs of a failed host restart
/// elsewhere within half a minute.
pub const TTL: Duration = Duration::from_secs(20);

/// The agent forces high-availability VMs off this long before the host's lease expires. The margin
/// is ample: a healthy libvirt destroys a domain in well under a second.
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

/// A host without VMs that need a lease sends one heartbeat in this many intervals, as long as
/// that keeps them within [`HEARTBEAT_INTERVAL_MAX`].
pub const INTERVALS_WITHOUT_LEASE: u32 = 2;

/// Returns the time at which a host's lease to run a VM expires.
///
/// `renewed_at` is the time of the last lease renewal. `protected_since` is the time at which the
/// VM began to need a lease. The lease expires [`TTL`] after the later of these times.
pub fn expiry(renewed_at: Option<Duration>, protected_since: Option<Duration>) -> Duration {
    renewed_at.max(protected_since).map_or(Duration::ZERO, |begin| begin + TTL)
}

impl VmSpec {
    /// Whether the VM starts only while its host holds a lease. It also stops when the lease
    /// expires, unless [`DesiredSet::is_fenced_by_storage`].
    pub fn needs_lease(&self) -> bool {
        self.ha.fails_over() || self.on_disconnect == OnDisconnect::Fence
    }
}
