//! Command-line options shared by the benchmark servers and clients of all transports.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Options of the server, which receives bulk data and responds to commands.
#[derive(Debug, Clone, clap::Args)]
pub struct ServeArguments {
    /// Listen on this address; port 0 selects a free port
    #[arg(long)]
    pub listen: SocketAddr,
    /// Write the certificates that benchmark clients need to this directory
    #[arg(long)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub tuning: Tuning,
}

/// Options of the transport benchmark's client. The client sends bulk data to measure throughput,
/// and small command messages to measure latency.
#[derive(Debug, Clone, clap::Args)]
pub struct SendArguments {
    /// Connect to the benchmark server at this address
    #[arg(long)]
    pub to: SocketAddr,
    /// Read the certificates written by the benchmark server from this directory
    #[arg(long)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub tuning: Tuning,
    /// Set the ID under which the benchmark server counts this client's bytes
    #[arg(long, default_value_t = 0)]
    pub flow: u8,
    /// Send bulk data as STREAMS@FROM-TO; `4@2-12` uses four streams from 2 s to 12 s after
    /// connecting
    #[arg(long)]
    pub bulk: Option<Bulk>,
    /// Send small command messages during the given periods, in seconds after connecting, such as
    /// `0-2,6-12`
    #[arg(long, value_delimiter = ',')]
    pub commands: Vec<Span>,
}

/// Tuning options for the transport under test.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Tuning {
    /// Set the size of flow control windows and send buffers, in bytes [default: chosen by the
    /// transport]
    #[arg(long)]
    pub window_bytes: Option<u32>,
}

/// How many parallel streams of bulk data the benchmark client sends, and when it starts and stops
/// sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bulk {
    pub streams: u8,
    pub span: Span,
}

/// A time range, relative to when the benchmark client connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub from: Duration,
    pub to: Duration,
}

impl Span {
    pub fn new(from: Duration, to: Duration) -> Self {
        Self { from, to }
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let seconds = |text: &str| {
            let seconds = text.parse::<f64>().ok().filter(|seconds| *seconds <= SECONDS_MAX);
            seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        };
        let parts =
            text.split_once('-').and_then(|(from, to)| Some((seconds(from)?, seconds(to)?)));
        let (from, to) = parts.ok_or_else(|| format!("`{text}` is not FROM-TO in seconds"))?;
        if from < to {
            Ok(Self { from, to })
        } else {
            Err(format!("`{text}` ends before it begins"))
        }
    }
}

impl std::fmt::Display for Span {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.from.as_secs_f64(), self.to.as_secs_f64())
    }
}

impl FromStr for Bulk {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (streams, span) = text.split_once('@').ok_or("not STREAMS@FROM-TO")?;
        let streams = streams.parse().map_err(|error| format!("streams: {error}"))?;
        Ok(Self { streams, span: span.parse()? })
    }
}

impl std::fmt::Display for Bulk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.streams, self.span)
    }
}

/// Largest number of seconds allowed in a command-line time range such as `2-12`. Equals one day.
const SECONDS_MAX: f64 = 86_400.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_round_trip_through_text() {
        for text in ["4@0-12.5", "1@2-3"] {
            assert_eq!(text.parse::<Bulk>().unwrap().to_string(), text);
        }
        for text in ["", "1", "2-1", "a-b", "0-1e9", "-1-2"] {
            assert!(text.parse::<Span>().is_err(), "{text}");
        }
    }
}
