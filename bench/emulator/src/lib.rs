//! An emulated link between two network namespaces.
//!
//! ```text
//! namespace a                 this process                   namespace b
//!  10.78.0.1  link0 ──> NAT  ──> model (novacron-link) ──> link0  10.78.0.2
//!                   <── model (its own configuration) <── NAT  <──
//! ```
//! Any IPv4 program can run unmodified in the network namespaces, so kernel TCP and QUIC see the
//! same link. Packets first pass an optional UDP firewall and NAT. The link model then applies
//! rate, delay and loss to each packet, including each packet of a GSO batch.
//!
//! Run `novacron-link calibrate` and `novacron-link ceiling` to measure accuracy on a machine. In
//! one test, the emulator, sender and receiver shared two cores. An RTT of 2 ms on an idle link was
//! accurate to 40 us. The rate was accurate to 2 % at:
//!
//! - 500 Mbit/s of UDP with one system call per datagram (close to the sender's limit)
//! - 6 Gbit/s of UDP with segmentation offload
//! - 1 Gbit/s of kernel TCP
//!
//! The emulator's threads have real-time priority, so other load on the machine barely affects
//! them. Such load does affect the programs under test. [`TrafficStats`] counts late deliveries.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! use novacron_emulator::{Direction, Setup, Udp};
//! use novacron_link::{LinkConfig, Loss, Rate};
//! use std::net::TcpListener;
//! use std::time::Duration;
//!
//! let rtt = Duration::from_millis(150);
//! let config = LinkConfig::path(Rate::mbps(100.0), rtt, Loss::percent(1.0), 2.0);
//! let link = Setup::symmetric(config, 7).create()?;
//! let listener = link.b().enter(|| TcpListener::bind("10.78.0.2:0"))??;
//! link.a().command("ping").arg("10.78.0.2").spawn()?;
//! link.configure(Direction::AToB, |config| config.rate = Rate::mbps(20.0));
//! link.black_out(Duration::from_secs(30));
//! link.set_udp(Udp::Blocked);
//! println!("{:?}", link.traffic(Direction::AToB));
//! # Ok(())
//! # }
//! ```

pub mod calibration;
mod checksum;
mod direction;
mod emulator;
mod end;
mod frame;
mod middlebox;
mod priority;
pub mod probe;
mod pump;
mod registry;
mod tun;

pub use direction::{Direction, TrafficStats};
pub use emulator::{Emulator, Setup};
pub use end::LinkEnd;
pub use middlebox::{NatMapping, Udp};
pub use registry::{guard_against_interrupts, take_down};
