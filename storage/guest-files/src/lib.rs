//! Lists and reads the files on a guest's disk, and converts a guest from another hypervisor.
//!
//! A guest controls every byte of its disk, and only Linux itself reads all states of its file
//! systems correctly. A worker process therefore mounts the disk in a throwaway VM without a network,
//! through libguestfs. The agent talks to the worker with a [`FileReader`], and the worker calls
//! [`run_worker`]. Keys and credentials never reach the worker.

mod archive;
mod convert;
mod guestfs;
mod message;
mod node;
mod reader;
mod worker;

pub use convert::can_convert;
pub use message::{Conversion, FileError, ReaderDisk, WorkerMessage};
pub use reader::{FileOutput, FileReader, WorkerConnection};
pub use worker::run_worker;
