//! Runs Prometheus node_exporter as a baseline for the agent's resource usage.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_tests::wait;

use super::super::ClusterBench;
use super::super::text;
use super::obtain;
use crate::harness::machine::free_address;
use crate::harness::program::Program;

/// A running node_exporter, killed on drop.
#[derive(Debug)]
pub(crate) struct NodeExporter {
    pub(crate) version: String,
    pub(crate) program: Program,
    address: SocketAddr,
}

impl NodeExporter {
    /// Starts node_exporter, or returns `None` if it is unavailable.
    pub(crate) fn start(bench: &ClusterBench) -> Result<Option<Self>> {
        let package = "prometheus-node-exporter";
        let Some((program, version)) = obtain(&bench.binaries.target, package, package) else {
            return Ok(None);
        };
        let address = free_address()?;
        let argv = [text(&program), format!("--web.listen-address={address}")];
        let log = bench.dir("node_exporter")?.join("log");
        let program = Program::start("node_exporter", &argv, &[], &log)?;
        wait::for_true("node_exporter", LIMIT, || Ok(TcpStream::connect(address).is_ok()))?;
        Ok(Some(Self { version, program, address }))
    }

    /// Fetches node_exporter's metrics ten times without pausing. This stands in for two and a half
    /// minutes of scraping by Prometheus.
    pub(crate) fn scrape_a_while(&self) -> Result<()> {
        (0..SCRAPES).try_for_each(|_| self.scrape())
    }

    pub(crate) fn scrape(&self) -> Result<()> {
        let mut stream = TcpStream::connect(self.address).context("reach node_exporter")?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).context("scrape node_exporter")?;
        ensure!(response.starts_with(b"HTTP/1.0 200"), "node_exporter does not answer a scrape");
        Ok(())
    }
}

const SCRAPES: u32 = 10;
const LIMIT: Duration = Duration::from_secs(20);
