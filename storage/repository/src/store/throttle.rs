//! The hook that limits the bandwidth to a remote store.

use std::io::{self, Read};
use std::sync::Arc;

/// The most bytes that pass between two calls of a throttle.
const BURST_BYTES_MAX: usize = 64 << 10;

/// The direction of a transfer, seen from the store's client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Upload,
    Download,
}

/// Blocks until the given number of bytes may be transferred.
pub type Throttle = Arc<dyn Fn(Direction, usize) + Send + Sync>;

/// Paces the body of a request or response.
pub(super) struct ThrottledReader<'a, R> {
    pub(super) inner: R,
    pub(super) throttle: Option<&'a Throttle>,
    pub(super) direction: Direction,
}

impl<R: Read> Read for ThrottledReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = buffer.len().min(BURST_BYTES_MAX);
        let len = self.inner.read(&mut buffer[..limit])?;
        if let Some(throttle) = self.throttle.filter(|_| len > 0) {
            throttle(self.direction, len);
        }
        Ok(len)
    }
}
