//! Runs one measurement's server and the clients that send it traffic, and collects their events.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use novacron_workload::Event;

use super::TransportBench;
use super::node::{Node, NodePair};
use super::system::{SenderPlan, System};
use crate::harness::program::Program;
use crate::harness::samples::Samples;
use crate::harness::usage::Cpu;

/// The processes of one benchmark run: a server and the clients that send it traffic.
#[derive(Debug)]
pub(crate) struct WorkloadRun {
    system: System,
    nodes: NodePair,
    window_bytes: Option<u32>,
    address: SocketAddr,
    dir: PathBuf,
    server: WorkloadProcess,
    senders: Vec<WorkloadProcess>,
}

/// A child process that logs workload events as JSON lines.
#[derive(Debug)]
pub(crate) struct WorkloadProcess {
    program: Program,
    log: PathBuf,
}

impl WorkloadRun {
    /// Starts the server and waits until it listens.
    pub(super) fn start(
        bench: &TransportBench,
        system: System,
        nodes: &NodePair,
        window_bytes: Option<u32>,
    ) -> Result<Self> {
        let dir = bench.new_dir(system.as_str())?;
        let listen = SocketAddr::new(nodes.server.address, 0);
        let argv = system.serve(&bench.programs, listen, &dir);
        let server =
            WorkloadProcess::start(&nodes.server, argv, window_bytes, &dir.join("serve.log"))?;
        let mut this = Self {
            system,
            nodes: nodes.clone(),
            window_bytes,
            address: listen,
            dir,
            server,
            senders: Vec::new(),
        };
        this.address = this.server.wait_for(START_LIMIT, |event| match event {
            Event::Listening { address } => Some(*address),
            _ => None,
        })?;
        Ok(this)
    }

    /// Starts a benchmark client process that generates the traffic described by `plan`. Returns
    /// the time at which it connected to the server, in microseconds.
    pub(super) fn send(&mut self, bench: &TransportBench, plan: &SenderPlan) -> Result<u64> {
        let argv = self.system.send(&bench.programs, self.address, &self.dir, plan);
        let log = self.dir.join(format!("send-{}.log", plan.flow));
        let sender = WorkloadProcess::start(&self.nodes.sender, argv, self.window_bytes, &log)?;
        self.senders.push(sender);
        let sender = self.senders.last_mut().expect("it was just added");
        sender.wait_for(CONNECT_LIMIT, |event| match event {
            Event::Connected { at_us } => Some(*at_us),
            _ => None,
        })
    }

    /// Waits for all sending processes to finish and collects the logged events. `plan_length` is
    /// the time for which they are expected to send.
    pub(super) fn finish(&mut self, plan_length: Duration) -> Result<EventLog> {
        for sender in &mut self.senders {
            sender.wait_for(plan_length + END_LIMIT, |event| match event {
                Event::Done { .. } => Some(()),
                _ => None,
            })?;
        }
        let mut events = self.server.events()?;
        for sender in &self.senders {
            events.extend(sender.events()?);
        }
        Ok(EventLog { events })
    }

    /// Returns the CPU time used so far by each sender and the server.
    pub(super) fn cpu(&self) -> Result<Vec<Cpu>> {
        self.senders.iter().chain([&self.server]).map(|process| process.program.cpu()).collect()
    }
}

impl WorkloadProcess {
    /// Starts `argv` in the network namespace of `node`.
    pub(super) fn start(
        node: &Node,
        argv: Vec<String>,
        window_bytes: Option<u32>,
        log: &Path,
    ) -> Result<Self> {
        let mut all = node.entry.clone();
        all.extend(argv);
        if let Some(window) = window_bytes {
            all.extend(["--window-bytes".to_owned(), window.to_string()]);
        }
        let program = Program::start("workload process", &all, &[], log)?;
        Ok(Self { program, log: log.to_owned() })
    }

    /// Waits for the first event for which `wanted` returns `Some`.
    pub(super) fn wait_for<T>(
        &mut self,
        limit: Duration,
        wanted: impl Fn(&Event) -> Option<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(found) = self.events()?.iter().find_map(&wanted) {
                return Ok(found);
            }
            // If the process has exited, read its log once more. It may have logged the event since
            // the last read.
            if let Err(error) = self.program.expect_running() {
                return self.events()?.iter().find_map(&wanted).ok_or(error);
            }
            if Instant::now() > deadline {
                bail!(
                    "expected event not logged within {limit:?}; end of the log:\n{}",
                    self.tail()
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn events(&self) -> Result<Vec<Event>> {
        let text = fs::read_to_string(&self.log)
            .with_context(|| format!("read {}", self.log.display()))?;
        // Skip error messages and a partially written last line.
        Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }

    fn tail(&self) -> String {
        novacron_tests::lab::process::tail(&self.log, 1024).unwrap_or_default()
    }
}

/// Events logged by the processes of one measurement.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    pub(super) events: Vec<Event>,
}

impl EventLog {
    /// Returns the bytes that the server received from `flow` between `from_us` and `to_us`, and
    /// the seconds over which they arrived. Counts only whole intervals between the server's
    /// reports.
    pub(super) fn received(&self, flow: u8, from_us: u64, to_us: u64) -> (u64, f64) {
        let marks: Vec<(u64, u64)> = self.arrivals(flow);
        let mut counted = marks.iter().filter(|(at, _)| (from_us..=to_us).contains(at));
        // Each report counts the bytes since the previous one. Skip the first report's bytes, which
        // may have arrived before `from_us`.
        let Some((began, _)) = counted.next() else { return (0, 0.0) };
        let (mut bytes, mut end) = (0, *began);
        for (at, more) in counted {
            bytes += more;
            end = *at;
        }
        (bytes, (end - began) as f64 / 1e6)
    }

    /// Returns the goodput of `flow` between `from_us` and `to_us` in Mbit/s, or 0 if no data
    /// arrived.
    pub(super) fn mbps(&self, flow: u8, from_us: u64, to_us: u64) -> f64 {
        let (bytes, seconds) = self.received(flow, from_us, to_us);
        if seconds > 0.0 { bytes as f64 * 8.0 / 1e6 / seconds } else { 0.0 }
    }

    /// Returns a flow's samples as (timestamp in us, bytes since the previous sample).
    pub(super) fn arrivals(&self, flow: u8) -> Vec<(u64, u64)> {
        let of_flow = |event: &Event| match event {
            Event::Bytes { at_us, flow: of, bytes } if *of == flow => Some((*at_us, *bytes)),
            _ => None,
        };
        self.events.iter().filter_map(of_flow).collect()
    }

    /// Returns the latencies of the small request messages (commands) that benchmark clients sent
    /// between the times `from_us` and `to_us`.
    pub(super) fn commands(&self, from_us: u64, to_us: u64) -> CommandLatencies {
        let mut commands = CommandLatencies::default();
        let (mut one_way, mut round_trip) = (Vec::new(), Vec::new());
        for event in &self.events {
            match event {
                Event::Command { sent_us, one_way_us, round_trip_us }
                    if (from_us..to_us).contains(sent_us) =>
                {
                    one_way.push(Duration::from_micros(*one_way_us));
                    round_trip.push(Duration::from_micros(*round_trip_us));
                }
                Event::Unanswered { sent_us } if (from_us..to_us).contains(sent_us) => {
                    commands.unanswered += 1;
                    // An unanswered command took at least the response timeout, so record the
                    // timeout as its latency.
                    one_way.push(UNANSWERED);
                    round_trip.push(UNANSWERED);
                }
                _ => {}
            }
        }
        commands.one_way = one_way.into_iter().collect();
        commands.round_trip = round_trip.into_iter().collect();
        commands
    }
}

/// One-way and round-trip latencies of the benchmark's command messages.
#[derive(Debug, Default)]
pub(crate) struct CommandLatencies {
    pub(super) one_way: Samples,
    pub(super) round_trip: Samples,
    pub(super) unanswered: usize,
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const START_LIMIT: Duration = Duration::from_secs(20);
/// Connection timeout. At 5 % loss and 300 ms RTT, a handshake may need several retransmissions.
const CONNECT_LIMIT: Duration = Duration::from_secs(40);
/// Extra time for a sending process to finish after its scheduled traffic ends, including the wait
/// for outstanding responses.
const END_LIMIT: Duration = Duration::from_secs(20);
/// The benchmark client's response timeout. A request that gets no response is recorded with this
/// latency.
const UNANSWERED: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    fn reported() -> EventLog {
        let bytes = |tenth: u64, bytes| Event::Bytes { at_us: tenth * 100_000, flow: 1, bytes };
        EventLog {
            events: vec![bytes(1, 9), bytes(2, 10), bytes(3, 20), bytes(4, 30), bytes(5, 99)],
        }
    }

    #[test]
    fn bytes_count_for_the_intervals_that_are_inside_the_window() {
        let (bytes, seconds) = reported().received(1, 150_000, 450_000);
        assert_eq!(bytes, 50, "those that came from 0.2 to 0.4");
        assert!((seconds - 0.2).abs() < 1e-9);
        assert_eq!(reported().received(2, 0, 500_000).0, 0);
    }

    #[test]
    fn unanswered_command_counts_as_timeout() {
        let answered = Event::Command { sent_us: 5, one_way_us: 10, round_trip_us: 20 };
        let reported = EventLog { events: vec![answered, Event::Unanswered { sent_us: 6 }] };
        let commands = reported.commands(0, 10);
        assert_eq!((commands.one_way.max(), commands.unanswered), (UNANSWERED, 1));
        assert_eq!(reported.commands(0, 6).one_way.max(), Duration::from_micros(10));
    }
}
