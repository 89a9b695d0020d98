//! Turns downloads, archives and other hypervisors' files into raw or qcow2 disks.
//!
//! Create a [`Workspace`], [`fetch`] the source, and pass the file to [`disk::load`] or
//! [`appliance::Appliance::load`]. All input is untrusted and is never modified. Intermediate files
//! live until the workspace is dropped. [`export`] packs disks for other hypervisors, and [`source`]
//! reads VMs from their servers.

pub mod appliance;
mod archive;
pub mod catalogue;
mod checksum;
pub mod disk;
mod download;
mod error;
pub mod export;
mod format;
mod growing;
mod qemu_img;
pub mod source;
pub mod vmdk;
mod workspace;
mod xml;

pub use download::{fetch, is_url, stream};
pub use error::{ImportError, ImportResult};
pub use format::NativeDisk;
pub use growing::GrowingFile;
pub use workspace::Workspace;
