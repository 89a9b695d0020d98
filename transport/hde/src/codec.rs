//! Compression codecs and their benchmarked speed and ratio.

use std::fmt;

/// Compression algorithm and level for a block, ordered from fastest to slowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Codec {
    /// No compression.
    Raw,
    Lz4,
    /// zstd at level -7 to 18. Level 19 needs 50 % more memory for no gain.
    Zstd(i8),
}

/// Expected performance of a codec before it has been measured on a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CodecPrior {
    pub(crate) codec: Codec,
    /// Compression speed on one CPU, in 10^6 uncompressed bytes per second.
    compress_mb_per_s: f64,
    /// Decompression speed on one CPU, in 10^6 uncompressed bytes per second.
    decompress_mb_per_s: f64,
    /// Compressed size divided by uncompressed size.
    pub(crate) ratio: f64,
}

impl CodecPrior {
    pub(crate) fn seconds_per_byte(&self) -> f64 {
        1e-6 / self.compress_mb_per_s
    }

    /// Estimates the receiver's CPU time per output byte at compression `ratio`. The time is
    /// modelled as a memory copy plus a cost proportional to the compressed size.
    pub(crate) fn decompress_seconds_per_byte(&self, ratio: f64) -> f64 {
        let seconds = 1e-6 / self.decompress_mb_per_s;
        let copying = COPYING_SECONDS_PER_BYTE.min(seconds);
        copying + (seconds - copying) * (ratio / self.ratio).min(1.0)
    }
}

/// Lower bound on decompression time in seconds per byte: the cost of a memory copy.
const COPYING_SECONDS_PER_BYTE: f64 = 0.08e-9;

/// Codec performance measured on guest memory, disk images and XML. zstd levels that perform almost
/// like an adjacent level are omitted.
pub(crate) const PRIORS: [CodecPrior; CODEC_COUNT] = [
    prior(Codec::Raw, 20_000.0, 20_000.0, 1.0),
    prior(Codec::Lz4, 600.0, 2_400.0, 0.5155),
    prior(Codec::Zstd(-7), 600.0, 1_600.0, 0.536),
    prior(Codec::Zstd(-3), 520.0, 1_400.0, 0.4775),
    prior(Codec::Zstd(-1), 450.0, 1_300.0, 0.4449),
    prior(Codec::Zstd(1), 375.0, 970.0, 0.4),
    prior(Codec::Zstd(2), 295.0, 800.0, 0.3776),
    prior(Codec::Zstd(3), 203.0, 700.0, 0.3635),
    prior(Codec::Zstd(4), 185.0, 700.0, 0.3581),
    prior(Codec::Zstd(5), 118.0, 700.0, 0.3432),
    prior(Codec::Zstd(6), 87.0, 700.0, 0.337),
    prior(Codec::Zstd(7), 73.0, 700.0, 0.3314),
    prior(Codec::Zstd(8), 59.0, 700.0, 0.3295),
    prior(Codec::Zstd(9), 48.0, 700.0, 0.3277),
    prior(Codec::Zstd(10), 41.0, 700.0, 0.3248),
    prior(Codec::Zstd(11), 27.0, 700.0, 0.3233),
    prior(Codec::Zstd(12), 22.0, 700.0, 0.3231),
    prior(Codec::Zstd(13), 10.6, 700.0, 0.3222),
    prior(Codec::Zstd(14), 10.2, 700.0, 0.32),
    prior(Codec::Zstd(15), 7.1, 650.0, 0.3185),
    prior(Codec::Zstd(16), 5.4, 650.0, 0.3104),
    prior(Codec::Zstd(17), 4.1, 600.0, 0.3043),
    prior(Codec::Zstd(18), 3.3, 550.0, 0.2976),
];

pub(crate) const CODEC_COUNT: usize = 23;
/// Index of [`Codec::Raw`] in [`PRIORS`].
pub(crate) const RAW: usize = 0;

impl Codec {
    /// Returns all codecs, fastest first.
    pub fn all() -> impl Iterator<Item = Self> {
        PRIORS.iter().map(|prior| prior.codec)
    }

    pub(crate) fn index(self) -> Option<usize> {
        PRIORS.iter().position(|prior| prior.codec == self)
    }

    /// Returns the compressor's peak memory use (output buffer, window and tables), measured and
    /// rounded up.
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

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raw => f.write_str("none"),
            Self::Lz4 => f.write_str("lz4"),
            Self::Zstd(level) => write!(f, "zstd{level}"),
        }
    }
}

const fn prior(
    codec: Codec,
    compress_mb_per_s: f64,
    decompress_mb_per_s: f64,
    ratio: f64,
) -> CodecPrior {
    CodecPrior { codec, compress_mb_per_s, decompress_mb_per_s, ratio }
}
