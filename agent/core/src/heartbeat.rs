//! Decides at which ticks of its heartbeat timer a host sends a heartbeat.

use novacron_protocol::Generation;

/// Counts the ticks since the last heartbeat.
#[derive(Debug, Clone, Copy, Default)]
pub struct HeartbeatTimer {
    ticks: u32,
    /// The period and the generation at the last heartbeat.
    sent_with: (u32, Generation),
    /// Heartbeats since the leader last answered one.
    unanswered: u32,
}

/// An unanswered heartbeat is first repeated after this many ticks, if the period is longer.
const RETRY_TICKS: u32 = 5;

impl HeartbeatTimer {
    /// Returns whether a heartbeat is due. That is so every `period` ticks, and sooner if the host
    /// needs an answer: after a change of the period or of its desired set, or after a missing one.
    pub fn handle_tick(&mut self, period: u32, generation: Generation) -> bool {
        self.ticks += 1;
        let wait = match self.unanswered {
            0 => period,
            count => period.min(count.saturating_mul(RETRY_TICKS)),
        };
        let is_due = self.ticks >= wait || self.sent_with != (period, generation);
        if is_due {
            let unanswered = self.unanswered.saturating_add(1);
            *self = Self { ticks: 0, sent_with: (period, generation), unanswered };
        }
        is_due
    }

    /// Whether a heartbeat had to be repeated. The member may no longer be the leader.
    pub fn is_unanswered(&self) -> bool {
        self.unanswered > 1
    }

    pub fn handle_answer(&mut self) {
        self.unanswered = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_answer_brings_heartbeats_forward_only_for_a_while() {
        let mut timer = HeartbeatTimer::default();
        let mut sent = Vec::new();
        for tick in 0..=130 {
            if timer.handle_tick(25, Generation(1)) {
                sent.push(tick);
            }
            if tick < 25 {
                timer.handle_answer();
            }
        }
        assert_eq!(sent, [0, 25, 30, 40, 55, 75, 100, 125]);
        assert!(timer.handle_tick(25, Generation(2)));
    }
}
