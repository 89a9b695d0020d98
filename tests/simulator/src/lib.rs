//! Deterministic simulation of the control plane: members, hosts and clients in one process and in
//! virtual time, with faults generated from one seed.
//!
//! ```text
//!  seed --> case (nodes and faults) --> world: the event loop
//!
//!  clients ==network== members: driver, log, state, leader's loops ==sessions== hosts: agent's core
//!                        |    '--> disk that loses unsynced writes                     '--> hypervisor
//!                        v
//!                      checks: invariants, observed from outside
//! ```
//! The production code under test is raft-rs under `novacron_controlplane::raft::Driver`, its WAL,
//! `State::apply`, the leader's loops, `HostReconciler` of the agent. Only the environment is
//! simulated: time, network, disks, power, hypervisors.

pub mod bootstrap;
pub mod case;
pub mod checks;
pub mod client;
pub mod env;
pub mod machine;
pub mod member;
pub mod runner;
pub mod world;
