//! Lists and reads the files on a guest's disk.
//!
//! A guest controls every byte of its disk, and only Linux itself reads all states of its file
//! systems correctly. A worker process therefore mounts the disk in a throwaway VM without a network,
//! through libguestfs. The agent talks to the worker with a [`FileReader`], and the worker calls
//! [`run_worker`]. Keys and credentials never reach the worker.

mod archive;
mod guestfs;
mod message;
mod node;
mod reader;
mod worker;

pub use message::{FileError, ReaderDisk, WorkerMessage};
pub use reader::{FileOutput, FileReader};
pub use worker::run_worker;
