//! The command line that every system under test understands.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Options of the server, which receives bulk data and responds to commands.
#[derive(Debug, Clone, clap::Args)]
pub struct ServeArguments {
    /// Listen address; port 0 selects a free port
    #[arg(long)]
    pub listen: SocketAddr,
    /// Directory in which to write certificates for the senders
    #[arg(long)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub tuning: Tuning,
}

/// Options of the sender.
#[derive(Debug, Clone, clap::Args)]
pub struct SendArguments {
    /// Server address
    #[arg(long)]
    pub to: SocketAddr,
    /// Directory containing the server's certificates
    #[arg(long)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub tuning: Tuning,
    /// Flow ID that distinguishes this sender at the server
    #[arg(long, default_value_t = 0)]
    pub flow: u8,
    /// Bulk stream count and active period in seconds, such as `4@2-12`
    #[arg(long)]
    pub bulk: Option<Bulk>,
    /// Periods in seconds during which commands are sent, such as `0-2,6-12`
    #[arg(long, value_delimiter = ',')]
    pub commands: Vec<Span>,
}

/// Transport tuning options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Tuning {
    /// Size of flow control windows and send buffers [default: the transport's own]
    #[arg(long)]
    pub window_bytes: Option<u32>,
}

/// Number of bulk streams and their active period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bulk {
    pub streams: u8,
    pub span: Span,
}

/// A period measured from the time the sender connects.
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

/// Upper bound on a period's end: one day.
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
