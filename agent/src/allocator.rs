//! Tunes glibc's allocator, so that an idle agent returns freed memory to the host.

#![allow(unsafe_code)]

/// Limits the number of malloc arenas. Call this at the start of `main`, before any thread starts.
///
/// By default glibc gives each thread its own arena, although the agent's threads are mostly idle.
pub fn limit_arenas() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` only sets an allocator parameter.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Returns freed heap memory to the kernel, for example after migration buffers were dropped.
pub(crate) fn release_freed_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` touches only free memory, under the allocator's locks.
    unsafe {
        libc::malloc_trim(0);
    }
}
