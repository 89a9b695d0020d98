//! What a block can be coded with, fastest first.

use std::fmt;

/// One way to code a block; the slower is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Choice {
    /// As it is.
    Raw,
    Lz4,
    /// zstd at a level, -7 to 18: the next takes half as much memory again and brings nothing.
    Zstd(i8),
}

/// What is known of a choice before it was tried.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Prior {
    pub(crate) choice: Choice,
    /// Content coded, in MB of 10^6 bytes per second of one processor.
    coded_mb_per_s: f64,
    /// Content expanded.
    expanded_mb_per_s: f64,
    /// Coded size as a share of the content.
    pub(crate) ratio: f64,
}

impl Prior {
    pub(crate) fn seconds_per_byte(&self) -> f64 {
        1e-6 / self.coded_mb_per_s
    }

    /// What the receiver takes for a byte of content that came as `ratio` bytes: nobody tells, but it is what came
    /// that costs time, and little more than a copy what repeats it.
    pub(crate) fn expanding_seconds_per_byte(&self, ratio: f64) -> f64 {
        let seconds = 1e-6 / self.expanded_mb_per_s;
        let copying = COPYING_SECONDS_PER_BYTE.min(seconds);
        copying + (seconds - copying) * (ratio / self.ratio).min(1.0)
    }
}

/// Expanding is never faster than this, however little came.
const COPYING_SECONDS_PER_BYTE: f64 = 0.08e-9;

/// Measured on guest memory, disk images and XML. Levels between those listed are never far from a neighbour's
/// speed and size.
pub(crate) const PRIORS: [Prior; COUNT] = [
    prior(Choice::Raw, 20_000.0, 20_000.0, 1.0),
    prior(Choice::Lz4, 600.0, 2_400.0, 0.5155),
    prior(Choice::Zstd(-7), 600.0, 1_600.0, 0.536),
    prior(Choice::Zstd(-3), 520.0, 1_400.0, 0.4775),
    prior(Choice::Zstd(-1), 450.0, 1_300.0, 0.4449),
    prior(Choice::Zstd(1), 375.0, 970.0, 0.4),
    prior(Choice::Zstd(2), 295.0, 800.0, 0.3776),
    prior(Choice::Zstd(3), 203.0, 700.0, 0.3635),
    prior(Choice::Zstd(4), 185.0, 700.0, 0.3581),
    prior(Choice::Zstd(5), 118.0, 700.0, 0.3432),
    prior(Choice::Zstd(6), 87.0, 700.0, 0.337),
    prior(Choice::Zstd(7), 73.0, 700.0, 0.3314),
    prior(Choice::Zstd(8), 59.0, 700.0, 0.3295),
    prior(Choice::Zstd(9), 48.0, 700.0, 0.3277),
    prior(Choice::Zstd(10), 41.0, 700.0, 0.3248),
    prior(Choice::Zstd(11), 27.0, 700.0, 0.3233),
    prior(Choice::Zstd(12), 22.0, 700.0, 0.3231),
    prior(Choice::Zstd(13), 10.6, 700.0, 0.3222),
    prior(Choice::Zstd(14), 10.2, 700.0, 0.32),
    prior(Choice::Zstd(15), 7.1, 650.0, 0.3185),
    prior(Choice::Zstd(16), 5.4, 650.0, 0.3104),
    prior(Choice::Zstd(17), 4.1, 600.0, 0.3043),
    prior(Choice::Zstd(18), 3.3, 550.0, 0.2976),
];

/// How many choices there are.
pub(crate) const COUNT: usize = 23;
/// Index of [`Choice::Raw`] in [`PRIORS`].
pub(crate) const RAW: usize = 0;

impl Choice {
    /// Every choice, fastest first.
    pub fn all() -> impl Iterator<Item = Self> {
        PRIORS.iter().map(|prior| prior.choice)
    }

    pub(crate) fn index(self) -> Option<usize> {
        PRIORS.iter().position(|prior| prior.choice == self)
    }

    /// Memory that a compressor takes at most, measured and rounded up: its output, zstd's window
    /// and its tables.
    pub(crate) fn compressor_bytes(self) -> usize {
        let mib = match self {
            Self::Raw => 0,
            Self::Lz4 => 1,
            Self::Zstd(..=1) => 3,
            Self::Zstd(2..=6) => 9,
            Self::Zstd(7 | 8) => 11,
            Self::Zstd(9) => 16,
            Self::Zstd(10 | 11) => 26,
            Self::Zstd(12) => 46,
            Self::Zstd(13 | 16) => 38,
            Self::Zstd(15) => 70,
            Self::Zstd(14) => 55,
            Self::Zstd(_) => 60,
        };
        mib << 20
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raw => f.write_str("none"),
            Self::Lz4 => f.write_str("lz4"),
            Self::Zstd(level) => write!(f, "zstd{level}"),
        }
    }
}

const fn prior(choice: Choice, coded_mb_per_s: f64, expanded_mb_per_s: f64, ratio: f64) -> Prior {
    Prior { choice, coded_mb_per_s, expanded_mb_per_s, ratio }
}
