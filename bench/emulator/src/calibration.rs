//! Compares the link's measured rate, loss and delay with its configuration.
//!
//! Rate is the throughput of datagrams offered at 1.3 times the link rate. Loss is measured with
//! small datagrams at half the rate. Delay is the RTT of the idle link minus the loopback RTT,
//! which excludes socket and process overhead.

use std::time::Duration;

use anyhow::Result;
use novacron_link::{LinkConfig, Loss, Queue, Rate};

use crate::direction::Direction;
use crate::emulator::{Emulator, Setup};
use crate::probe::datagrams::{self, DatagramStream};
use crate::probe::{quantile, round_trips};

/// Link parameters for one calibration run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CalibrationCase {
    pub mbps: f64,
    pub rtt: Duration,
    pub loss_percent: f64,
}

/// Measurements from one calibration run.
#[derive(Debug, Clone, Copy)]
pub struct CalibrationResult {
    pub configured: CalibrationCase,
    /// Measured link rate in 10^6 bit/s. Includes packets that were transmitted and then lost.
    pub mbps: f64,
    /// Median RTT, excluding the time needed to transmit the packets at the link rate.
    pub rtt: Duration,
    /// Median RTT over loopback, which estimates the measurement overhead. It has already been
    /// subtracted from `rtt`.
    pub loopback_rtt: Duration,
    pub loss_percent: f64,
    /// Binomial standard deviation of `loss_percent` for the number of packets sent.
    pub loss_percent_deviation: f64,
    /// Packets lost in addition to those that the loss model dropped on purpose. A nonzero count is
    /// an emulator defect.
    pub stray: i64,
    /// Packets delivered over 1 ms late because the machine was overloaded.
    pub late_1ms: u64,
    pub overrun: u64,
}

impl CalibrationCase {
    fn link(&self) -> Result<Emulator> {
        let rate = Rate::mbps(self.mbps);
        // Only the forward direction loses packets. RTT is measured from the surviving probes.
        let loss = Loss::percent(self.loss_percent);
        let mut forward = LinkConfig::path(rate.clone(), self.rtt, loss, 1.0);
        // A deep queue keeps the link busy while the sender is descheduled.
        let bytes_max = rate.bytes_between(Duration::ZERO, BUFFER).unwrap_or(u64::MAX);
        forward.queue =
            Queue::DropTail { bytes_max: usize::try_from(bytes_max).unwrap_or(usize::MAX) };
        let reverse = LinkConfig::path(rate, self.rtt, Loss::None, 1.0);
        Setup { b_to_a: reverse, ..Setup::symmetric(forward, self.seed()) }.create()
    }

    /// Derives a seed per case, so that one unlucky random sequence does not affect all cases.
    fn seed(&self) -> u64 {
        let parts = [self.mbps, self.rtt.as_secs_f64(), self.loss_percent];
        parts.iter().fold(SEED, |seed, part| seed.rotate_left(21) ^ part.to_bits())
    }

    /// Creates an emulated link and measures its RTT, rate and packet loss. The rate and loss
    /// measurements each send UDP traffic for the duration `length`.
    ///
    /// # Errors
    /// If the link cannot be created or a socket operation fails.
    pub fn measure(self, length: Duration) -> Result<CalibrationResult> {
        let link = self.link()?;
        let (rtt, loopback_rtt) = self.measure_rtt(&link)?;
        let bits_per_second = (self.mbps * 1e6) as u64;
        let full = datagrams::run(
            &link,
            DatagramStream {
                bits_per_second: bits_per_second / 10 * 13,
                packet_bytes: 1_500,
                batch: 8,
                length,
            },
        )?;
        let before = link.traffic(Direction::AToB).link;
        let packet_bytes = 200;
        let most = SMALL_PACKETS_PER_SECOND * packet_bytes as u64 * 8;
        let small = DatagramStream {
            bits_per_second: (bits_per_second / 2).min(most),
            packet_bytes,
            batch: 4,
            length,
        };
        let small = datagrams::run(&link, small)?;
        let after = link.traffic(Direction::AToB);
        let probability = self.loss_percent / 100.0;
        let deviation = (probability * (1.0 - probability) / small.sent.max(1) as f64).sqrt();
        Ok(CalibrationResult {
            configured: self,
            mbps: full.mbps() / (1.0 - probability),
            rtt,
            loopback_rtt,
            loss_percent: small.lost_share() * 100.0,
            loss_percent_deviation: deviation * 100.0,
            stray: (small.sent - small.received) as i64 - (after.link.lost - before.lost) as i64,
            late_1ms: after.late_1ms,
            overrun: link.a().overrun()? + link.b().overrun()?,
        })
    }

    fn measure_rtt(&self, link: &Emulator) -> Result<(Duration, Duration)> {
        let mut own = round_trips::run(link.a(), link.a(), ROUND_TRIPS, PAUSE)?;
        let mut all = round_trips::run(link.a(), link.b(), ROUND_TRIPS, PAUSE)?;
        let own = quantile(&mut own, 0.5);
        let bits = 2.0 * round_trips::PACKET_BYTES as f64 * 8.0;
        let sending = Duration::from_secs_f64(bits / (self.mbps * 1e6));
        Ok((quantile(&mut all, 0.5).saturating_sub(own + sending), own))
    }
}

impl CalibrationResult {
    /// Relative error of the measured rate.
    pub fn rate_error(&self) -> f64 {
        self.mbps / self.configured.mbps - 1.0
    }

    pub fn rtt_error(&self) -> f64 {
        self.rtt.as_secs_f64() / self.configured.rtt.as_secs_f64() - 1.0
    }

    /// Distance between measured and configured loss, in standard deviations.
    pub fn loss_deviations(&self) -> f64 {
        let error = self.loss_percent - self.configured.loss_percent;
        if error == 0.0 { 0.0 } else { error / self.loss_percent_deviation }
    }

    /// Whether the emulated link's measured rate, RTT and loss match its configuration. `share` is
    /// the allowed relative error.
    ///
    /// Packet loss is random, so it also passes if it is within 4 standard deviations of the
    /// configured value. A calibration checks 36 lossy links, so 3 standard deviations would be
    /// exceeded by chance too often.
    pub fn is_within(&self, share: f64) -> bool {
        let loss_error = self.loss_percent - self.configured.loss_percent;
        self.rate_error().abs() <= share
            && self.rtt_error().abs() <= share
            && (self.loss_deviations().abs() <= 4.0
                || loss_error.abs() <= share * self.configured.loss_percent)
            && self.stray == 0
    }
}

/// Measures the loss rate in percent. Sends enough packets to lose about 10,000, so that the result
/// has a relative standard deviation of 1 %.
///
/// # Errors
/// If the link cannot be created or a probe socket fails.
pub fn measure_long_loss(loss_percent: f64) -> Result<f64> {
    let config = LinkConfig { loss: Loss::percent(loss_percent), ..LinkConfig::default() };
    let link = Setup::symmetric(config, SEED).create()?;
    let packets = 10_000.0 / (loss_percent / 100.0);
    let stream = DatagramStream {
        bits_per_second: (LONG_PACKETS_PER_SECOND * LONG_PACKET_BYTES * 8) as u64,
        packet_bytes: LONG_PACKET_BYTES,
        batch: 64,
        length: Duration::from_secs_f64(packets / LONG_PACKETS_PER_SECOND as f64),
    };
    Ok(datagrams::run(&link, stream)?.lost_share() * 100.0)
}

/// Arbitrary fixed seed that makes runs reproducible.
const SEED: u64 = 1;
const BUFFER: Duration = Duration::from_millis(200);
const ROUND_TRIPS: u32 = 101;
/// Interval between RTT probes. Prime, so that probes do not synchronize with other timers.
const PAUSE: Duration = Duration::from_millis(7);
/// Packet rate that a small, loaded machine sustains without segmentation offload.
const SMALL_PACKETS_PER_SECOND: u64 = 30_000;
const LONG_PACKETS_PER_SECOND: usize = 250_000;
const LONG_PACKET_BYTES: usize = 48;
