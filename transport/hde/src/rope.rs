//! Byte queue made of reference-counted buffers.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

/// Byte queue that supports vectored writes and copies only when a read spans several buffers.
#[derive(Debug, Clone, Default)]
pub struct Rope {
    pieces: VecDeque<Bytes>,
    len: usize,
}

impl Rope {
    pub fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.len += piece.len();
            self.pieces.push_back(piece);
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the first buffer, or an empty slice if the queue is empty.
    pub(crate) fn front(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    pub fn take_front(&mut self) -> Option<Bytes> {
        let piece = self.pieces.pop_front()?;
        self.len -= piece.len();
        Some(piece)
    }

    /// Returns the first byte without consuming it.
    pub(crate) fn first(&self) -> Option<u8> {
        self.front().first().copied()
    }

    /// Prepends `piece` to the queue.
    pub(crate) fn unshift(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.len += piece.len();
            self.pieces.push_front(piece);
        }
    }
}

impl Buf for Rope {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        self.front()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let filled = slices.iter_mut().zip(&self.pieces);
        filled.map(|(slice, piece)| *slice = IoSlice::new(piece)).count()
    }

    fn advance(&mut self, mut len: usize) {
        assert!(len <= self.len, "cannot advance by {len} of {} bytes", self.len);
        self.len -= len;
        while let Some(front) = self.pieces.front_mut().filter(|_| len > 0) {
            let part = len.min(front.len());
            front.advance(part);
            len -= part;
            if front.is_empty() {
                self.pieces.pop_front();
            }
        }
    }

    /// Removes and returns the first `len` bytes. Copies them only if they span several buffers.
    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        assert!(len <= self.len, "cannot take {len} of {} bytes", self.len);
        self.len -= len;
        if let Some(front) = self.pieces.front_mut().filter(|front| front.len() > len) {
            return front.split_to(len);
        }
        if let Some(front) = self.pieces.pop_front_if(|front| front.len() == len) {
            return front;
        }
        let mut joined = BytesMut::with_capacity(len);
        while joined.len() < len {
            let mut piece = self.pieces.pop_front().expect("the buffers hold at least `len` bytes");
            let part = piece.split_to(piece.len().min(len - joined.len()));
            joined.extend_from_slice(&part);
            if !piece.is_empty() {
                self.pieces.push_front(piece);
            }
        }
        joined.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_within_one_buffer_does_not_copy() {
        let mut rope = Rope::default();
        let piece = Bytes::from(vec![1; 100]);
        rope.push(piece.clone());
        rope.push(Bytes::from_static(b"xyz"));
        assert_eq!(rope.copy_to_bytes(40).as_ptr(), piece.as_ptr());
        assert_eq!(&rope.copy_to_bytes(61)[59..], b"\x01x");
        rope.unshift(Bytes::from_static(b"w"));
        assert_eq!((rope.len(), rope.first()), (3, Some(b'w')));
        assert_eq!(rope.copy_to_bytes(3), "wyz");
        assert!(rope.is_empty());
    }
    #[test]
    fn vectored_reads_and_advance_span_buffers() {
        let mut rope = Rope::default();
        ["ab", "cde", "f"].into_iter().for_each(|piece| rope.push(piece.into()));
        let mut slices = [IoSlice::new(&[]); 2];
        assert_eq!(rope.chunks_vectored(&mut slices), 2);
        assert_eq!(slices.map(|slice| slice.len()), [2, 3]);
        rope.advance(2);
        rope.advance(1);
        assert_eq!((rope.chunk(), rope.remaining()), (&b"de"[..], 3));
        rope.advance(3);
        assert!(!rope.has_remaining() && rope.pieces.is_empty());
    }
}
