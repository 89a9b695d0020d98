//! Scheduling weights and rate caps for traffic classes.

use std::num::NonZeroU16;

use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;

/// Weight and rate cap of one traffic class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClassPolicy {
    /// Relative share of the bandwidth left over by the `lease` and `command` traffic classes.
    /// Ignored for those two classes.
    pub weight: NonZeroU16,
    /// Maximum send rate, enforced to within 2 % in any second. `None` means unlimited.
    pub cap: Option<Bitrate>,
}

/// Bandwidth sharing policy for the traffic classes of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchedulerPolicy {
    classes: [ClassPolicy; TrafficClass::ALL.len()],
    /// Maximum combined send rate of all classes, for metered or shared links.
    pub site_cap: Option<Bitrate>,
}

impl SchedulerPolicy {
    pub const fn class(&self, class: TrafficClass) -> ClassPolicy {
        self.classes[class as usize]
    }

    /// Sets the weight of `class`.
    #[must_use]
    pub const fn with_weight(mut self, class: TrafficClass, weight: NonZeroU16) -> Self {
        self.classes[class as usize].weight = weight;
        self
    }

    /// Sets or removes the rate cap of `class`.
    #[must_use]
    pub const fn with_cap(mut self, class: TrafficClass, cap: Option<Bitrate>) -> Self {
        self.classes[class as usize].cap = cap;
        self
    }

    /// Sets or removes the combined rate cap of all classes.
    #[must_use]
    pub const fn with_site_cap(mut self, cap: Option<Bitrate>) -> Self {
        self.site_cap = cap;
        self
    }
}

impl Default for SchedulerPolicy {
    /// Returns a scheduling policy without rate caps. The weights add up to 100, so each is a
    /// percentage of the bandwidth when these five traffic classes all have data to send:
    ///
    /// | class | weight | reason |
    /// |---|---|---|
    /// | `event` | 20 | small, and watched by operators |
    /// | `console` | 20 | interactive |
    /// | `telemetry` | 15 | also gets priority when a deadline is near |
    /// | `migration` | 30 | must send faster than the guest dirties memory |
    /// | `bulk` | 15 | background work that must not starve |
    fn default() -> Self {
        let classes = TrafficClass::ALL.map(|class| {
            let weight = match class {
                // `lease` and `command` traffic is scheduled by priority, so its weight is unused.
                TrafficClass::Lease | TrafficClass::Command => 1,
                TrafficClass::Event | TrafficClass::Console => 20,
                TrafficClass::Telemetry | TrafficClass::Bulk => 15,
                TrafficClass::Migration => 30,
            };
            ClassPolicy {
                weight: NonZeroU16::new(weight).expect("default weights are nonzero"),
                cap: None,
            }
        });
        Self { classes, site_cap: None }
    }
}
