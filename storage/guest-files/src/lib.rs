//! Lists and reads the files on a guest's disk without mounting it.
//!
//! A guest controls every byte of its disk, so the parsers run in a worker process that can only
//! talk to its parent. The parent calls [`query`] and serves the worker's disk reads; the worker
//! calls [`run_worker`]. Keys and credentials never reach the worker.

mod archive;
mod formats;
mod message;
mod node;
mod region;
mod sandbox;
mod supervisor;
mod worker;

pub use message::{FileError, WorkerMessage};
pub use supervisor::{FileOutput, query};
pub use worker::run_worker;
