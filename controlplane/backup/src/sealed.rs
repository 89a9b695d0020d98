//! Encryption as age does it (<https://age-encryption.org/v1>), for one passphrase.
//!
//! ```text
//! age-encryption.org/v1
//! -> scrypt SALT WORK            a key of scrypt's wraps the file's own random key
//! WRAPPED KEY
//! --- MAC                        of these lines, by the file's key
//! NONCE | chunk | chunk | ...    64 KiB each, ChaCha20-Poly1305
//! ```
//! A chunk's nonce is its number and whether it is the last, so that none can be changed, left out,
//! repeated or moved, and a missing end shows.

mod header;

use std::io::{self, Read, Write};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

use self::header::FileKey;
use crate::{BackupError, BackupKey};

/// Content of a chunk; the last may have less.
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
const NONCE_BYTES: usize = 16;

/// Whether more chunks follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Inner,
    Last,
}

/// Numbers the chunks of one file and knows its key.
struct Chunks {
    key: LessSafeKey,
    number: u64,
}

impl Chunks {
    fn new(key: &FileKey, nonce: &[u8; NONCE_BYTES]) -> Self {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &derive(key, nonce, b"payload"));
        Self { key: LessSafeKey::new(key.expect("a derived key has 32 bytes")), number: 0 }
    }

    fn nonce(&self, place: Place) -> Nonce {
        let mut nonce = [0; 12];
        nonce[3..11].copy_from_slice(&self.number.to_be_bytes());
        nonce[11] = u8::from(place == Place::Last);
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&mut self, chunk: &mut Vec<u8>, place: Place) {
        self.key
            .seal_in_place_append_tag(self.nonce(place), Aad::empty(), chunk)
            .expect("a chunk is far below the cipher's bound");
        self.number += 1;
    }

    /// The content of `chunk`, if it is the next and in its place.
    fn open(&mut self, chunk: &mut Vec<u8>, place: Place) -> bool {
        let opened = self.key.open_in_place(self.nonce(place), Aad::empty(), chunk);
        let Ok(len) = opened.map(|content| content.len()) else { return false };
        chunk.truncate(len);
        self.number += 1;
        true
    }
}

/// Encrypts what is written to it.
pub(crate) struct Sealer<W> {
    out: W,
    chunks: Chunks,
    /// The next chunk. A full one waits for more to come: only then is it not the last.
    buffer: Vec<u8>,
}

impl<W: Write> Sealer<W> {
    pub(crate) fn new(mut out: W, key: &BackupKey) -> io::Result<Self> {
        let file_key = FileKey::generate();
        out.write_all(&header::write(&file_key, key))?;
        let nonce = random();
        out.write_all(&nonce)?;
        let buffer = Vec::with_capacity(CHUNK_BYTES + TAG_BYTES);
        Ok(Self { out, chunks: Chunks::new(&file_key, &nonce), buffer })
    }

    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.write_chunk(Place::Last)?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn write_chunk(&mut self, place: Place) -> io::Result<()> {
        self.chunks.seal(&mut self.buffer, place);
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

impl<W: Write> Write for Sealer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        if self.buffer.len() == CHUNK_BYTES {
            self.write_chunk(Place::Inner)?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// A chunk that is not full stays: it may be the last.
    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Decrypts what is read from it, and fails where that is not what was written.
pub(crate) struct Opener<R> {
    input: R,
    chunks: Chunks,
    content: Vec<u8>,
    /// How much of `content` is read.
    used: usize,
    /// Bytes of the file taken so far.
    at: u64,
    is_done: bool,
}

impl<R: Read> Opener<R> {
    pub(crate) fn new(mut input: R, key: &BackupKey) -> Result<Self, BackupError> {
        let (file_key, len) = header::read(&mut input, key)?;
        let mut nonce = [0; NONCE_BYTES];
        let at = len + NONCE_BYTES as u64;
        input.read_exact(&mut nonce).map_err(|_| BackupError::Truncated { at })?;
        let chunks = Chunks::new(&file_key, &nonce);
        Ok(Self { input, chunks, content: Vec::new(), used: 0, at, is_done: false })
    }

    fn next_chunk(&mut self) -> Result<(), BackupError> {
        const SEALED_BYTES: usize = CHUNK_BYTES + TAG_BYTES;
        let at = self.at;
        self.used = 0;
        self.content.clear();
        let len = (&mut self.input).take(SEALED_BYTES as u64).read_to_end(&mut self.content)?;
        self.at += len as u64;
        if len < SEALED_BYTES {
            self.is_done = true;
            let is_last = len >= TAG_BYTES && self.chunks.open(&mut self.content, Place::Last);
            return if is_last { Ok(()) } else { Err(BackupError::Truncated { at }) };
        }
        let sealed = self.content.clone();
        if self.chunks.open(&mut self.content, Place::Inner) {
            return Ok(());
        }
        // A file whose length is a multiple of a chunk's ends with a full one.
        self.content = sealed;
        self.is_done = true;
        if self.chunks.open(&mut self.content, Place::Last) && self.input.read(&mut [0])? == 0 {
            return Ok(());
        }
        Err(BackupError::Damaged { at })
    }
}

impl<R: Read> Read for Opener<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.used == self.content.len() && !self.is_done {
            if let Err(error) = self.next_chunk() {
                // Nothing of a chunk that is not authentic is ever given out.
                self.content.clear();
                self.is_done = true;
                return Err(error.into());
            }
        }
        let len = out.len().min(self.content.len() - self.used);
        out[..len].copy_from_slice(&self.content[self.used..self.used + len]);
        self.used += len;
        Ok(len)
    }
}

/// A key for one purpose, made from the file's (RFC 5869).
fn derive(key: &FileKey, salt: &[u8], purpose: &[u8]) -> [u8; 32] {
    let mut derived = [0; 32];
    Salt::new(HKDF_SHA256, salt)
        .extract(&key.0)
        .expand(&[purpose], HKDF_SHA256)
        .and_then(|material| material.fill(&mut derived))
        .expect("32 bytes are what SHA-256 gives");
    derived
}

/// # Panics
/// When the kernel has no random source: nothing safe can be done then.
fn random<const N: usize>() -> [u8; N] {
    use ring::rand::{SecureRandom as _, SystemRandom};
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel's random source does not fail");
    bytes
}
