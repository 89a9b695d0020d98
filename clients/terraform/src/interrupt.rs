//! Ctrl-C handling.
//!
//! The plugin library does not pass on Terraform's stop request, but a terminal also sends SIGINT
//! to the provider. The provider must survive it, to report the objects that it has created.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

pub async fn listen() {
    IS_REQUESTED.store(tokio::signal::ctrl_c().await.is_ok(), Ordering::Relaxed);
}

pub fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}
