//! Deterministic simulation of the control plane.
//!
//! Control-plane members, hosts and API clients run in one process and in virtual time. A random
//! seed determines the test case: the number of nodes and the faults to inject. An event loop runs
//! the test case and checks invariants.
//!
//! ```text
//!  clients <--network--> members <--sessions--> hosts
//!                           |                     |
//!                         disks              hypervisors
//! ```
//!
//! The following production code is under test:
//!
//! - raft-rs, its driver (`novacron_controlplane::raft::Driver`) and the WAL
//! - the Raft state machine (`State::apply`)
//! - the leader's control loops
//! - the agent's `HostReconciler`
//!
//! Only the environment is simulated: time, network, disks, power and hypervisors.

pub mod bootstrap;
pub mod case;
pub mod checks;
pub mod client;
pub mod data;
pub mod env;
pub mod machine;
pub mod member;
pub mod runner;
pub mod site;
pub mod witness;
pub mod world;
