//! A pool of buffers for migration data that the cache keeps in RAM until the switchover.
//!
//! Reusing buffers avoids page faults on newly allocated memory. Those faults would take a quarter
//! of the agent's time during a migration, and more if the host is itself a VM.

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

/// Size of one pooled buffer in bytes. Many socket reads share one buffer.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct BufferPool {
    pool: Mutex<FreeList>,
}

#[derive(Debug, Default)]
struct FreeList {
    free: Vec<BytesMut>,
    /// Whether a buffer was taken since the last [`BufferPool::release_idle`].
    was_used: bool,
}

impl BufferPool {
    /// Returns an empty buffer.
    pub(super) fn take(&self) -> BytesMut {
        let mut pool = self.pool.lock();
        pool.was_used = true;
        pool.free.pop().unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES))
    }

    /// Releases `part`, a slice of one of the pool's buffers. If it was the last slice in use, the
    /// buffer becomes available for reuse.
    pub(super) fn give_back(&self, part: Bytes) {
        if let Ok(mut buffer) = part.try_into_mut() {
            buffer.clear();
            if buffer.try_reclaim(BUFFER_BYTES) {
                self.pool.lock().free.push(buffer);
            }
        }
    }

    /// Frees the pooled buffers if the pool has not been used since the previous call to this
    /// method. Returns whether any buffer was freed.
    pub(super) fn release_idle(&self) -> bool {
        let mut pool = self.pool.lock();
        let is_idle = !std::mem::take(&mut pool.was_used);
        let free = if is_idle { std::mem::take(&mut pool.free) } else { Vec::new() };
        drop(pool);
        !free.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(buffers: &BufferPool, byte: u8) -> BytesMut {
        let mut buffer = buffers.take();
        buffer.resize(BUFFER_BYTES, byte);
        buffer
    }

    #[test]
    fn a_buffer_is_used_again_when_all_of_it_came_back() {
        let buffers = BufferPool::default();
        let mut first = filled(&buffers, 1);
        let place = first.as_ptr();
        let parts = [first.split_to(9).freeze(), first.split_to(9).freeze(), first.freeze()];
        let [head, middle, tail] = parts;
        buffers.give_back(middle);
        buffers.give_back(tail);
        assert_ne!(filled(&buffers, 2).as_ptr(), place, "a part of it is held");
        assert_eq!(head[..], [1; 9]);
        buffers.give_back(head);
        assert_eq!(filled(&buffers, 3).as_ptr(), place);
    }

    #[test]
    fn idle_buffers_are_released() {
        let buffers = BufferPool::default();
        for buffer in [1, 2].map(|byte| filled(&buffers, byte)) {
            buffers.give_back(buffer.freeze());
        }
        assert!(!buffers.release_idle(), "they were just used");
        assert!(buffers.release_idle());
        assert!(!buffers.release_idle(), "there are none");
    }
}
