//! Removes test fleets on Ctrl-C or SIGTERM.
//!
//! A dedicated thread waits for the signal. After the signal, [`check`] prevents new processes from
//! starting. A process that was just starting is still killed, because teardown kills every process
//! in the fleet's network namespaces.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::{process, thread};

use anyhow::{Result, bail};
use tokio::signal::unix::{SignalKind, signal};

static INTERRUPTED: AtomicBool = AtomicBool::new(false);
static LABS: Mutex<Vec<String>> = Mutex::new(Vec::new());
static WATCHER: OnceLock<()> = OnceLock::new();

/// Registers the test fleet named `lab`, so that it is torn down on Ctrl-C or SIGTERM.
pub fn guard(lab: &str) {
    WATCHER.get_or_init(|| {
        thread::spawn(watch);
    });
    labs().push(lab.to_owned());
}

/// Unregisters the test fleet named `lab`, so that Ctrl-C or SIGTERM no longer tears it down.
pub fn release(lab: &str) {
    labs().retain(|name| name != lab);
}

/// Checks that the process is not shutting down.
///
/// # Errors
/// If a termination signal was received.
pub fn check() -> Result<()> {
    if INTERRUPTED.load(Ordering::SeqCst) {
        bail!("interrupted");
    }
    Ok(())
}

/// Whether a termination signal was received.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::SeqCst)
}

/// Blocks forever. Call this after Ctrl-C or SIGTERM, while the signal handler thread removes the
/// test fleets and exits the process.
pub fn wait_for_exit() -> ! {
    loop {
        thread::park();
    }
}

fn labs() -> std::sync::MutexGuard<'static, Vec<String>> {
    LABS.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn watch() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime without workers needs only memory and an epoll descriptor");
    let code = runtime.block_on(async {
        let listen = |kind| signal(kind).expect("these signals can be handled");
        let (mut interrupt, mut terminate, mut hangup) = (
            listen(SignalKind::interrupt()),
            listen(SignalKind::terminate()),
            listen(SignalKind::hangup()),
        );
        tokio::select! {
            _ = interrupt.recv() => 130,
            _ = terminate.recv() => 143,
            _ = hangup.recv() => 129,
        }
    });
    INTERRUPTED.store(true, Ordering::SeqCst);
    eprintln!("\ninterrupted: taking the lab down");
    let labs = labs().clone();
    for name in labs {
        if let Err(error) = super::teardown::down(&name) {
            eprintln!("lab {name}: {error:#}");
        }
    }
    process::exit(code);
}
