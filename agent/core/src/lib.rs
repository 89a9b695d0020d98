//! The agent's decision logic: desired set validation, VM reconciliation and reporting.
//!
//! This crate uses no clock, socket, disk or hypervisor. The caller passes `now`, the time since an
//! arbitrary origin. To drive a [`HostReconciler`]:
//!
//! 1. Create it from the journal.
//! 2. Pass events, in order, to the `handle_*` methods.
//! 3. After each event, drain [`HostReconciler::poll_action`]. Actions may complete in any order.
//! 4. Call [`HostReconciler::handle_timeout`] at [`HostReconciler::poll_timeout`].
//! 5. Send [`HostReconciler::report`] when [`HostReconciler::report_version`] increases.
//!
//! Invariants:
//!
//! - A desired set is journaled before it takes effect.
//! - A VM has at most one task in flight.
//! - No action refers to a VM outside the desired set.
//! - A VM's state comes from the hypervisor and is never guessed.
//! - An HA VM starts only under a lease, and begins to stop before the lease expires.

mod backoff;
pub mod desired;
pub mod host;
pub mod leadership;
pub mod lease;
pub mod migration;
pub mod rendezvous;
pub mod replication;
pub mod telemetry;
pub mod vm;

pub use desired::{Acceptance, DesiredRejection, JournalState, JournalUpdate, VmProgress};
pub use host::{HostAction, HostReconciler, OverrideRejection};
pub use vm::{DestinationReadiness, DomainInfo, DomainState, ShutoffReason, TaskOutcome, VmTask};
