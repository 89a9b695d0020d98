//! What has threads of its own in a member, for as long as the process lives. Hosts and the leader's loops run on those
//! of whoever runs the member. Decision 25 has the figures.

use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Handle};

/// More would only wait for Raft.
const API_THREADS_MAX: usize = 4;

/// One thread for Raft and all that carries its messages: between a packet and its answer nobody has to be woken, and
/// no request is in the way. Of hosts it only takes in the packets.
pub(crate) fn for_raft() -> io::Result<Handle> {
    start("raft", 1)
}

/// As many as there are processors beside Raft's: threads that take each other's processor serve less than one alone.
pub(crate) fn for_api() -> io::Result<Handle> {
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    start("api", (processors - 1).clamp(1, API_THREADS_MAX))
}

fn start(name: &str, threads: usize) -> io::Result<Handle> {
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(threads).thread_name(name).enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(handle)
}

/// Does on another thread what takes as long as the fleet is large: other requests share the caller's.
pub(crate) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
