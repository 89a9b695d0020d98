//! `novacron-link run`: keeps a link up while a command runs, or until Ctrl-C.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result};
use clap::ValueEnum;
use novacron_emulator::{Direction, Emulator, Setup, Udp};
use novacron_link::{LinkConfig, Loss, Queue, Rate, trace};

/// Parameters of a symmetric link.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArguments {
    /// Limit the link rate, in Mbit/s including IP headers [default: no limit]
    #[arg(long, value_name = "MBPS", conflicts_with = "trace")]
    rate: Option<f64>,
    /// Replay a bandwidth trace from a CSV file with columns `run,second,mbps`
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Select the recording to replay by its value in the trace file's `run` column
    #[arg(long, value_name = "RUN", default_value_t = 0, requires = "trace")]
    trace_run: u32,
    /// Set the round-trip time in milliseconds, split equally between both directions
    #[arg(long, value_name = "MS", default_value_t = 0.0)]
    rtt: f64,
    /// Set the maximum random extra one-way delay, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 0.0)]
    jitter: f64,
    /// Set the packet loss rate in each direction, in percent
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    loss: f64,
    /// Drop packets in bursts of the given mean number of packets
    #[arg(long, value_name = "PACKETS")]
    burst: Option<f64>,
    /// Set the link's queue size as a multiple of the bandwidth-delay product
    #[arg(long, value_name = "BDP", default_value_t = 1.0)]
    buffer: f64,
    /// Manage the link's queue with CoDel instead of drop-tail
    #[arg(long)]
    codel: bool,
    /// Drop all UDP packets on the link
    #[arg(long)]
    block_udp: bool,
    /// Set the path MTU in bytes; a value below 1,500 creates an MTU black hole
    #[arg(long, value_name = "BYTES", default_value_t = 1_500)]
    mtu: usize,
    /// Set the random seed for packet loss and jitter
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Select the end of the link in whose network namespace the command runs
    #[arg(long, value_enum, default_value_t = LinkSide::A)]
    at: LinkSide,
    /// Run the given program and arguments at one end of the link [default: wait for Ctrl-C]
    #[arg(last = true)]
    command: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LinkSide {
    A,
    B,
}

pub(crate) fn run(arguments: &RunArguments) -> Result<ExitCode> {
    let mut setup = Setup::symmetric(arguments.config()?, arguments.seed);
    setup.device_mtu_bytes = 1_500;
    let link = setup.create()?;
    if arguments.block_udp {
        link.set_udp(Udp::Blocked);
    }
    for (name, end) in [("a", link.a()), ("b", link.b())] {
        println!("{name}: {} in namespace {}", end.address(), end.name());
    }
    let Some((program, rest)) = arguments.command.split_first() else {
        loop {
            thread::park();
        }
    };
    let end = match arguments.at {
        LinkSide::A => link.a(),
        LinkSide::B => link.b(),
    };
    let status = end.command(program).args(rest).status();
    let status = status.with_context(|| format!("start {program}"))?;
    print_traffic(&link);
    let code = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1);
    Ok(ExitCode::from(code))
}

fn print_traffic(link: &Emulator) {
    for (name, direction) in [("a to b", Direction::AToB), ("b to a", Direction::BToA)] {
        let traffic = link.traffic(direction);
        let counters = traffic.link;
        println!(
            "{name}: {} entered, {} delivered, {} lost, {} dropped at the queue, {} late by over 1 ms",
            counters.entered, counters.delivered, counters.lost, counters.dropped, traffic.late_1ms,
        );
    }
}

impl RunArguments {
    fn config(&self) -> Result<LinkConfig> {
        let ms = |ms: f64| Duration::from_secs_f64(ms.max(0.0) / 1e3);
        let loss = match self.burst {
            Some(packets) => Loss::burst(self.loss / 100.0, packets),
            None => Loss::percent(self.loss),
        };
        let mut config = LinkConfig::path(self.link_rate()?, ms(self.rtt), loss, self.buffer);
        config.jitter = ms(self.jitter);
        config.mtu_bytes = self.mtu;
        if self.codel
            && let Queue::DropTail { bytes_max } = config.queue
        {
            config.queue = Queue::codel(bytes_max);
        }
        Ok(config)
    }

    fn link_rate(&self) -> Result<Rate> {
        let Some(path) = &self.trace else {
            return Ok(self.rate.map_or(Rate::Unlimited, Rate::mbps));
        };
        let shown = path.display();
        let text = fs::read_to_string(path).with_context(|| format!("read {shown}"))?;
        let runs = trace::parse(&text).with_context(|| format!("read {shown}"))?;
        let run = runs.iter().find(|run| run.id == self.trace_run);
        Ok(run.with_context(|| format!("{shown} has no run {}", self.trace_run))?.rate())
    }
}
