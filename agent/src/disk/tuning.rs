//! The options with which disks are created and opened. `make bench NAME=disk` measures them.

use novacron_protocol::vm::DiskCache;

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
