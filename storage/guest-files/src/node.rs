//! The interface that all file system readers share.

use std::fmt::Display;
use std::io::{self, Read};

use novacron_protocol::backup::files::FileKind;

/// The entries of a directory, each with its name.
pub(crate) type Children = Vec<(Vec<u8>, Box<dyn Node>)>;
pub(crate) type ContentSink<'a> = &'a mut dyn FnMut(&mut dyn Read) -> io::Result<()>;

/// A disk, volume, directory or file.
pub(crate) trait Node {
    /// Fails for an entry that cannot be restored.
    fn metadata(&self) -> io::Result<Metadata>;

    fn children(&self) -> io::Result<Children>;

    /// Passes the content of a regular file to `sink`.
    fn read(&self, _sink: ContentSink<'_>) -> io::Result<()> {
        Err(io::ErrorKind::IsADirectory.into())
    }
}

pub(crate) struct Metadata {
    pub(crate) kind: FileKind,
    pub(crate) size_bytes: u64,
    /// Permission bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Seconds since 1970.
    pub(crate) modified_s: Option<u64>,
    /// A link's target or a volume's file system.
    pub(crate) detail: Vec<u8>,
}

impl Metadata {
    /// Describes an entry that only root may access.
    pub(crate) fn new(kind: FileKind, size_bytes: u64) -> Self {
        let mode = if kind.has_children() { 0o700 } else { 0o600 };
        Self { kind, size_bytes, mode, uid: 0, gid: 0, modified_s: None, detail: Vec::new() }
    }
}

pub(crate) fn sorted_children(node: &dyn Node) -> io::Result<Children> {
    let mut children = node.children()?;
    children.retain(|(name, _)| !matches!(&name[..], b"." | b".."));
    children.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(children)
}

/// Passes exactly `size_bytes` to `sink`, or fails.
pub(crate) fn read_exactly(
    node: &dyn Node,
    size_bytes: u64,
    sink: ContentSink<'_>,
) -> io::Result<()> {
    node.read(&mut |content| {
        let mut content = content.take(size_bytes);
        sink(&mut content)?;
        match content.limit() {
            0 => Ok(()),
            missing => Err(unreadable(format!("the last {missing} bytes of a file are missing"))),
        }
    })
}

pub(crate) fn unreadable(reason: impl Display) -> io::Error {
    io::Error::other(reason.to_string())
}

pub(crate) fn special_file() -> io::Error {
    unreadable("devices, pipes and sockets are not restored")
}

/// Implements [`Read`] with a closure.
pub(crate) struct ReadWith<F: FnMut(&mut [u8]) -> io::Result<usize>>(pub(crate) F);

impl<F: FnMut(&mut [u8]) -> io::Result<usize>> Read for ReadWith<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0(buffer)
    }
}
