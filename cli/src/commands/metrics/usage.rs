//! The resource usage that `top` and the charts show, with its queries and units.

use novacron_protocol::ByteCount;
use novacron_protocol::metrics::{Aggregation, LabelMatcher, SeriesQuery, WindowFunction};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum UsageSubject {
    Vms,
    Hosts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum UsageMetric {
    Cpu,
    Memory,
    DiskRead,
    DiskWrite,
    Receive,
    Transmit,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum DisplayUnit {
    Number,
    Bytes,
    BytesPerSecond,
}

/// One column of `top`, or one chart.
#[derive(Debug)]
pub(super) struct UsagePanel {
    /// Field name in JSON and YAML output.
    pub(super) key: &'static str,
    pub(super) title: &'static str,
    pub(super) unit: DisplayUnit,
    /// Query for the sum over all devices and CPU modes.
    pub(super) query: SeriesQuery,
}

impl UsageMetric {
    pub(super) fn panel(self, subject: UsageSubject) -> UsagePanel {
        use DisplayUnit::{Bytes, BytesPerSecond, Number};
        let (key, title, unit, name) = match self {
            Self::Cpu => ("cpu", "Busy CPUs", Number, "cpu_seconds_total"),
            Self::Memory => ("memory", "Memory used", Bytes, "memory_used_bytes"),
            Self::DiskRead => ("disk_read", "Disk read", BytesPerSecond, "disk_read_bytes_total"),
            Self::DiskWrite => {
                ("disk_write", "Disk write", BytesPerSecond, "disk_written_bytes_total")
            }
            Self::Receive => {
                ("receive", "Network receive", BytesPerSecond, "network_receive_bytes_total")
            }
            Self::Transmit => {
                ("transmit", "Network transmit", BytesPerSecond, "network_transmit_bytes_total")
            }
        };
        let prefix = match subject {
            UsageSubject::Vms => "novacron_vm",
            UsageSubject::Hosts => "novacron_host",
        };
        let mut panel = UsagePanel::new(key, title, unit, &format!("{prefix}_{name}"));
        if self == Self::Cpu && subject == UsageSubject::Hosts {
            let values = vec!["idle".to_owned(), "iowait".to_owned()];
            panel.query.matchers.push(LabelMatcher { label: "mode".into(), values, negate: true });
        }
        panel
    }
}

impl UsagePanel {
    /// Creates a panel that shows the rate of a counter, or the mean of a gauge.
    pub(super) fn new(
        key: &'static str,
        title: &'static str,
        unit: DisplayUnit,
        metric: &str,
    ) -> Self {
        let is_counter = metric.ends_with("_total");
        let function = if is_counter { WindowFunction::Rate } else { WindowFunction::Mean };
        let query =
            SeriesQuery { aggregate: Some(Aggregation::Sum), ..SeriesQuery::new(metric, function) };
        Self { key, title, unit, query }
    }
}

impl DisplayUnit {
    pub(super) fn text(self, value: f64) -> String {
        match self {
            Self::Number => format!("{value:.2}"),
            Self::Bytes => ByteCount(value as u64).to_string(),
            Self::BytesPerSecond => format!("{}/s", ByteCount(value as u64)),
        }
    }

    /// Returns the divisor and title suffix for a chart axis that reaches `max`.
    pub(super) fn axis(self, max: f64) -> (f64, String) {
        let power = (max.log2() / 10.0).clamp(0.0, 4.0) as u8;
        let divisor = 1024_f64.powi(power.into());
        let unit = ["B", "KiB", "MiB", "GiB", "TiB"][usize::from(power)];
        match self {
            Self::Number => (1.0, String::new()),
            Self::Bytes => (divisor, format!(" ({unit})")),
            Self::BytesPerSecond => (divisor, format!(" ({unit}/s)")),
        }
    }
}
