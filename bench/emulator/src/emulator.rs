//! Creates, reconfigures and tears down a link between two network namespaces.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_link::LinkConfig;
use novacron_tests::lab::link_ends;

use crate::direction::{Direction, DirectionState, TrafficStats};
use crate::end::LinkEnd;
use crate::middlebox::{NatMapping, Translation, Udp};
use crate::pump::Pump;
use crate::registry::NamespaceNames;

/// Configuration of an emulated link.
#[derive(Debug, Clone, PartialEq)]
pub struct Setup {
    pub a_to_b: LinkConfig,
    pub b_to_a: LinkConfig,
    /// Seed for the link's random behavior, such as packet loss and jitter. The two link directions
    /// get independent random numbers.
    pub seed: u64,
    /// MTU of both TUN devices. A value above the link's MTU creates an MTU black hole.
    pub device_mtu_bytes: usize,
}

impl Setup {
    /// Configures both link directions with `config`, and gives the TUN devices the same MTU.
    pub fn symmetric(config: LinkConfig, seed: u64) -> Self {
        let device_mtu_bytes = config.mtu_bytes;
        Self { a_to_b: config.clone(), b_to_a: config, seed, device_mtu_bytes }
    }

    /// Creates the network namespaces and starts forwarding.
    ///
    /// # Errors
    /// Without root privileges or `/dev/net/tun`.
    pub fn create(self) -> Result<Emulator> {
        Emulator::create(self)
    }
}

/// Two network namespaces and the link between them. Dropping it removes the namespaces and kills
/// their processes.
#[derive(Debug)]
pub struct Emulator {
    pumps: Option<[Pump; 2]>,
    ends: [LinkEnd; 2],
    names: NamespaceNames,
}

impl Emulator {
    fn create(setup: Setup) -> Result<Self> {
        link_ends::sweep()?;
        let names = NamespaceNames::claim();
        let made = Self::build(setup, &names);
        match made {
            Ok((pumps, ends)) => Ok(Self { pumps: Some(pumps), ends, names }),
            Err(error) => {
                names.remove_all();
                Err(error)
            }
        }
    }

    fn build(setup: Setup, names: &NamespaceNames) -> Result<([Pump; 2], [LinkEnd; 2])> {
        let end =
            |name, address| LinkEnd::create(name, address).context("create a network namespace");
        let ends = [end(names.a(), ADDRESS_A)?, end(names.b(), ADDRESS_B)?];
        let [a, b] = [&ends[0], &ends[1]].map(|end| end.create_device(setup.device_mtu_bytes));
        let (a, b) = (Arc::new(a?), Arc::new(b?));
        let start = Instant::now();
        let there = DirectionState::new(setup.a_to_b, setup.seed);
        let back = DirectionState::new(setup.b_to_a, !setup.seed);
        let pumps = [
            Pump::start("link a to b", there, start, Arc::clone(&a), Arc::clone(&b))?,
            Pump::start("link b to a", back, start, b, a)?,
        ];
        Ok((pumps, ends))
    }

    pub fn a(&self) -> &LinkEnd {
        &self.ends[0]
    }

    pub fn b(&self) -> &LinkEnd {
        &self.ends[1]
    }

    /// Returns the time since the link was created. Blackouts and bandwidth traces are scheduled on
    /// this clock.
    pub fn now(&self) -> Duration {
        self.pump(Direction::AToB).now()
    }

    /// Reconfigures one direction of the link with immediate effect.
    pub fn configure(&self, direction: Direction, change: impl FnOnce(&mut LinkConfig)) {
        self.pump(direction).with(|path, now| {
            let mut config = path.link.config().clone();
            change(&mut config);
            path.link.set_config(now, config);
        });
    }

    /// Drops all packets in both directions for the next `length`.
    pub fn black_out(&self, length: Duration) {
        for direction in Direction::BOTH {
            let now = self.now();
            self.configure(direction, |config| {
                config.blackouts.push(now..now.saturating_add(length));
            });
        }
    }

    /// Drops packets larger than `bytes` in both directions, without sending ICMP errors.
    pub fn shrink_mtu(&self, bytes: usize) {
        for direction in Direction::BOTH {
            self.configure(direction, |config| config.mtu_bytes = bytes);
        }
    }

    /// Blocks UDP both ways, or lets it through again.
    pub fn set_udp(&self, udp: Udp) {
        for direction in Direction::BOTH {
            self.pump(direction).with(|path, _| path.middlebox.udp = udp);
        }
    }

    /// Sets or clears the NAT mapping for end A, simulating a NAT rebinding.
    pub fn set_alias(&self, alias: Option<NatMapping>) {
        let address = self.a().address();
        let (source, target) = match alias {
            None => (Translation::None, Translation::None),
            Some(alias) => (Translation::Source(alias), Translation::Target { alias, address }),
        };
        self.pump(Direction::AToB).with(|path, _| path.middlebox.translation = source);
        self.pump(Direction::BToA).with(|path, _| path.middlebox.translation = target);
    }

    /// Returns the packet counters of one direction.
    pub fn traffic(&self, direction: Direction) -> TrafficStats {
        self.pump(direction).traffic()
    }

    fn pump(&self, direction: Direction) -> &Pump {
        let pumps = self.pumps.as_ref().expect("forwarding threads exist until drop");
        &pumps[direction.index()]
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        // Stop the forwarding threads first, because removing the network namespaces destroys their
        // TUN devices.
        self.pumps = None;
        for end in &self.ends {
            if let Err(error) = end.remove() {
                eprintln!("emulated link: failed to remove a namespace: {error:#}");
            }
        }
        self.names.release();
    }
}

const ADDRESS_A: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);
const ADDRESS_B: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 2);
