//! CUBIC congestion window (RFC 9438), for paths where cross traffic keeps the queue full.
//!
//! The congestion controller is normally delay-based and would starve on such a path. It therefore
//! switches to CUBIC there.

use std::time::Duration;

/// A CUBIC window. The interface uses bytes; the fields use packets, like the formulas in RFC 9438.
#[derive(Debug, Clone)]
pub(super) struct CubicWindow {
    window: f64,
    window_max: f64,
    /// Reno-friendly window estimate (RFC 9438, section 4.3).
    reno: f64,
    epoch_start: Duration,
    /// CUBIC's `K`: seconds from the last window reduction until the window is back at
    /// `window_max`.
    k: f64,
    last_cut: Duration,
    mtu: f64,
}

impl CubicWindow {
    pub(super) fn new(now: Duration, window_bytes: f64, mtu: u64) -> Self {
        let window = (window_bytes / mtu as f64).max(WINDOW_MIN);
        Self {
            window,
            window_max: window,
            reno: window,
            epoch_start: now,
            k: 0.0,
            last_cut: now,
            mtu: mtu as f64,
        }
    }

    pub(super) fn bytes(&self) -> f64 {
        self.window * self.mtu
    }

    /// Multiplies the window by `factor`, and shifts the growth curve with it.
    pub(super) fn scale(&mut self, factor: f64) {
        let change = (self.window * factor).max(WINDOW_MIN) - self.window;
        self.window += change;
        self.window_max += change;
        self.reno += change;
    }

    /// Grows the window to `W_cubic(t) = C (t - K)^3 + W_max` or the Reno estimate, whichever is
    /// larger (RFC 9438, sections 4.2 to 4.5).
    pub(super) fn handle_acked(&mut self, now: Duration, rtt: Duration, bytes: u64) {
        let acked = bytes as f64 / self.mtu;
        let t = (now.saturating_sub(self.epoch_start) + rtt).as_secs_f64();
        let target = C * (t - self.k).powi(3) + self.window_max;
        let target = target.clamp(self.window, 1.5 * self.window);
        self.window += (target - self.window) * acked / self.window;
        let alpha = if self.reno < self.window_max { ALPHA } else { 1.0 };
        self.reno += alpha * acked / self.window;
        self.window = self.window.max(self.reno);
    }

    /// Reduces the window at most once per RTT (RFC 9438, sections 4.6 and 4.7). Returns whether it
    /// did.
    pub(super) fn handle_lost(&mut self, now: Duration, sent: Duration) -> bool {
        if sent <= self.last_cut {
            return false;
        }
        self.window_max = if self.window < self.window_max {
            self.window * (1.0 + BETA) / 2.0
        } else {
            self.window
        };
        self.window = (self.window * BETA).max(WINDOW_MIN);
        self.reno = self.window;
        self.k = ((self.window_max - self.window) / C).max(0.0).cbrt();
        (self.epoch_start, self.last_cut) = (now, now);
        true
    }
}

const C: f64 = 0.4;
const BETA: f64 = 0.7;
const ALPHA: f64 = 3.0 * (1.0 - BETA) / (1.0 + BETA);
const WINDOW_MIN: f64 = 4.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_recovers_within_k_after_loss() {
        let rtt = Duration::from_millis(100);
        let mut cubic = CubicWindow::new(Duration::ZERO, 1_000_000.0, 1_000);
        cubic.handle_lost(Duration::from_secs(1), Duration::from_millis(900));
        // A second loss in the same RTT must not reduce the window again.
        cubic.handle_lost(Duration::from_secs(1), Duration::from_millis(950));
        assert_eq!(cubic.bytes().round(), 700_000.0);
        // The window shrank by 300 packets, so CUBIC regains it after K = cbrt(300 / 0.4) = 9.09 s.
        let mut now = Duration::from_secs(1);
        while now < Duration::from_secs(9) {
            now += rtt;
            cubic.handle_acked(now, rtt, cubic.bytes() as u64);
        }
        assert!((980_000.0..1_005_000.0).contains(&cubic.bytes()), "{}", cubic.bytes());
    }
}
