//! The agent's decision logic. It validates the VM assignments from the control plane, brings each
//! VM to its desired state, and reports the result.
//!
//! This crate uses no clock, socket, disk or hypervisor. The caller passes `now`, the time since an
//! arbitrary origin. To drive a [`HostReconciler`]:
//!
//! 1. Create it from the journal, the agent's state on disk.
//! 2. Pass events, in order, to the `handle_*` methods.
//! 3. After each event, drain [`HostReconciler::poll_action`]. Actions may complete in any order.
//! 4. Call [`HostReconciler::handle_timeout`] at the time given by
//!    [`HostReconciler::poll_timeout`].
//! 5. Enforce [`HostReconciler::lease`] before performing an action, and before sending the
//!    messages from [`HostReconciler::poll_site_message`].
//! 6. Send [`HostReconciler::report`] when [`HostReconciler::report_version`] increases.
//!
//! Invariants:
//!
//! - VM assignments are written to the journal before they take effect.
//! - A VM has at most one task in flight.
//! - Actions refer only to VMs assigned to this host.
//! - A VM's state comes from the hypervisor and is never guessed.
//! - An HA VM starts only while the host holds a lease, and begins to stop before the lease
//!   expires.

pub mod desired;
pub mod disks;
pub mod heartbeat;
pub mod host;
pub mod leadership;
pub mod migration;
pub mod replication;
pub mod sample_clock;
pub mod schedule;
pub mod site;
pub mod site_gate;
pub mod telemetry;
pub mod ups;
pub mod vm;

pub use desired::{Acceptance, DesiredRejection, JournalState, JournalUpdate, VmProgress};
pub use host::{HostAction, HostReconciler, OverrideRejection};
pub use vm::{DestinationReadiness, DomainInfo, DomainState, ShutoffReason, TaskOutcome, VmTask};
