//! Real-time scheduling for the emulator's forwarding and measurement threads.
//!
//! A nice value is not enough on a busy machine. In a test on two cores with a load average of 13,
//! nice -20 left 10 % of packets over 1 ms late. With `SCHED_FIFO`, no packet was that late.
//!
//! Measurement threads also get real-time priority, so that machine load does not distort their
//! results. Their priority is just below that of the forwarding threads.

use std::num::NonZeroU64;

use novacron_tests::lab::process;

/// Scheduling priority of an emulator thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThreadPriority {
    Link,
    Probe,
}

/// Raises the calling thread's priority, minimizes its timer slack and returns its thread ID. Falls
/// back to a nice value if real-time scheduling is not permitted.
pub(crate) fn raise(class: ThreadPriority) -> i32 {
    let id = rustix::thread::gettid().as_raw_nonzero().get();
    // Use mid-range priorities, so that more urgent kernel threads can still preempt the emulator.
    let (priority, nice) = match class {
        ThreadPriority::Link => ("50", -20),
        ThreadPriority::Probe => ("40", -15),
    };
    let _ = rustix::process::setpriority_process(None, nice);
    let _ = process::run("chrt", &["--fifo", "--pid", priority, &id.to_string()]);
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    id
}
