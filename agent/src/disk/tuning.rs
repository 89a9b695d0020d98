//! The options with which disks are created and opened. `make bench NAME=disk` measures them.

use std::fs::File;
use std::io;
use std::path::Path;

use novacron_protocol::ByteCount;
use novacron_protocol::storage::pool::DiskCache;

/// `qemu-img` options of an overlay. With subclusters, the first small write to a cluster does not
/// copy the rest of it from the image. Clusters stay at 64 KiB, the unit of discards, dirty bitmaps and
/// replica patches.
pub const OVERLAY_OPTIONS: &str = "extended_l2=on";

/// Upper limit of a disk's qcow2 metadata cache. An overlay needs 16 bytes per cluster (QEMU's
/// `docs/qcow2-cache.txt`), so this covers 1 TiB, and QEMU's default only 128 GiB. Memory is used only
/// for the tables that the guest has accessed recently.
pub const METADATA_CACHE_BYTES: u64 = 256 << 20;

/// Returns QEMU's AIO mode for a file in the `cache` mode. Linux's native AIO needs direct I/O.
pub const fn aio_mode(cache: DiskCache) -> &'static str {
    match cache {
        DiskCache::None | DiskCache::Directsync => "native",
        _ => "threads",
    }
}

/// `EXT4_SUPER_MAGIC` of `linux/magic.h`.
const EXT4: rustix::fs::FsWord = 0xEF53;

/// On ext4, appends a hole to the qcow2 file at `path`, so that it can hold `size` bytes without
/// growing. QEMU fills the hole from its start, and nothing may have the file open now.
///
/// ext4 runs direct writes that extend a file one at a time, and blocks native AIO meanwhile (see
/// `ext4_dio_write_checks` in Linux). Preallocating the metadata would avoid that too, but every
/// snapshot would then refer to all clusters.
///
/// # Errors
/// If the file cannot be opened or may not be that long. It remains usable.
pub fn extend_sparsely(path: &Path, size: ByteCount) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    if rustix::fs::fstatfs(&file)?.f_type != EXT4 {
        return Ok(());
    }
    // Direct I/O needs an aligned length.
    file.set_len((file.metadata()?.len() + size.0).next_multiple_of(64 << 10))
}
