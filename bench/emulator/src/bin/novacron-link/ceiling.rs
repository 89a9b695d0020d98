//! `novacron-link ceiling`: raises the link rate until the machine cannot keep up.

use std::fmt;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use novacron_emulator::probe::datagrams::{self, DatagramStream};
use novacron_emulator::probe::tcp;
use novacron_emulator::{Direction, Emulator, Setup};
use novacron_link::{LinkConfig, Loss, Rate};

/// Arguments of `novacron-link ceiling`, which must run on an otherwise idle machine.
#[derive(Debug, clap::Args)]
pub(crate) struct CeilingArguments {
    /// Try the given link rates in Mbit/s in order, until the machine cannot sustain one
    #[arg(long, value_delimiter = ',', default_values_t = RATES_MBPS)]
    rate: Vec<f64>,
    /// Select the kinds of traffic for which to measure the maximum link rate
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Sender::ALL)]
    only: Vec<Sender>,
}

/// Traffic source that saturates the link.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Sender {
    /// Send UDP with one datagram per system call
    Udp,
    /// Send UDP with 40 datagrams per system call (GSO)
    UdpOffload,
    /// Send over kernel TCP with CUBIC
    Tcp,
}

impl Sender {
    const ALL: [Self; 3] = [Self::Udp, Self::UdpOffload, Self::Tcp];

    /// Returns the delivered rate in 10^6 bit/s, including IP headers.
    fn measure(self, link: &Emulator, mbps: f64) -> Result<f64> {
        match self {
            Self::Udp => udp(link, mbps, 1),
            Self::UdpOffload => udp(link, mbps, 40),
            Self::Tcp => {
                let goodput = tcp::run(link, "cubic", WARM_UP, LENGTH)?;
                Ok(goodput * 1500.0 / TCP_PAYLOAD_BYTES)
            }
        }
    }
}

impl fmt::Display for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Udp => "udp",
            Self::UdpOffload => "udp-offload",
            Self::Tcp => "tcp",
        })
    }
}

pub(crate) fn run(arguments: &CeilingArguments) -> Result<ExitCode> {
    println!(
        "| traffic | link Mbit/s | measured Mbit/s | packets over 1 ms late | packets delivered \
         | packets per write | CPU time A to B | CPU time B to A |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for sender in &arguments.only {
        measure_rates(*sender, &arguments.rate)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn udp(link: &Emulator, mbps: f64, batch: usize) -> Result<f64> {
    let bits_per_second = (mbps * 1.05e6) as u64;
    let stream = DatagramStream { bits_per_second, packet_bytes: 1_500, batch, length: LENGTH };
    Ok(datagrams::run(link, stream)?.mbps())
}

/// Prints the throughput at each rate, stopping at the first rate that is not reached.
fn measure_rates(sender: Sender, rates: &[f64]) -> Result<()> {
    for mbps in rates.iter().copied() {
        let config = LinkConfig::path(Rate::mbps(mbps), RTT, Loss::None, 2.0);
        let link = Setup::symmetric(config, 1).create()?;
        let measured = sender.measure(&link, mbps)?;
        let traffic = link.traffic(Direction::AToB);
        let late = traffic.late_1ms;
        let packets = traffic.link.delivered;
        let joined = packets as f64 / traffic.writes.max(1) as f64;
        let [there, back] = Direction::BOTH.map(|direction| link.traffic(direction).cpu);
        println!(
            "| {sender} | {mbps} | {measured:.1} | {late} | {packets} | {joined:.1} | {there:.2?} | {back:.2?} |"
        );
        if measured < mbps * 0.98 {
            break;
        }
    }
    Ok(())
}

const RATES_MBPS: [f64; 8] = [100.0, 500.0, 1_000.0, 1_500.0, 2_000.0, 3_000.0, 4_000.0, 6_000.0];
const RTT: Duration = Duration::from_millis(10);
const WARM_UP: Duration = Duration::from_secs(1);
const LENGTH: Duration = Duration::from_secs(2);
/// TCP payload of a 1,500-byte packet with the timestamp option.
const TCP_PAYLOAD_BYTES: f64 = 1_448.0;
