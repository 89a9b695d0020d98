//! What is in a backup, and in which order.
//!
//! `about.json` comes first and says what must follow, so that whoever reads the rest knows when
//! something is missing.

use std::fmt;
use std::io::{self, Read};
use std::str::FromStr;

use novacron_protocol::api::UtcTime;
use novacron_protocol::api::cluster::ClusterCounts;
use novacron_protocol::{ByteCount, ClusterId, Digest, LogIndex, Name};
use serde::{Deserialize, Serialize};

use crate::BackupError;
use crate::tar::{self, BLOCK_BYTES, END_BYTES};

/// Newest format that this release writes and reads.
pub const FORMAT: u32 = 1;
/// Longest `about.json` that is read; ours have 600 bytes.
const ABOUT_BYTES_MAX: u64 = 64 << 10;

/// What a backup is of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    pub format: u32,
    /// Of the member that made it.
    pub release: String,
    pub cluster: ClusterId,
    pub name: Name,
    pub taken_at: UtcTime,
    /// The cluster can be restored as of each entry from this one ...
    pub first_index: LogIndex,
    /// ... to this one, the newest when it was taken.
    pub last_index: LogIndex,
    /// As of the last entry.
    pub counts: ClusterCounts,
    pub images: Images,
    /// How many blobs of images follow, and what they take.
    pub blobs: u64,
    pub blob_bytes: ByteCount,
}

/// Whether the content of images is in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Images {
    Included,
    LeftOut,
}

/// One file of the archive, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    About,
    /// The cluster CA: certificate and key.
    Authority,
    /// A sealed record of the state as of the first entry.
    State,
    /// A sealed record of the entries after it.
    Log,
    /// A chunk or manifest of an image, as zstd frames, sorted by digest.
    Blob(Digest),
}

impl Part {
    /// What comes before its content of `size` bytes.
    pub fn begin(self, size: u64, at: UtcTime) -> [u8; BLOCK_BYTES] {
        tar::header(&self.to_string(), size, at.0.0 / 1000)
    }

    /// What comes after a content of `size` bytes.
    pub fn end(size: u64) -> &'static [u8] {
        &ZEROS[..tar::padding(size)]
    }

    /// What comes after the last part.
    pub fn end_of_all() -> &'static [u8] {
        &ZEROS
    }
}

static ZEROS: [u8; END_BYTES] = [0; END_BYTES];

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::About => f.write_str("about.json"),
            Self::Authority => f.write_str("authority.pem"),
            Self::State => f.write_str("state"),
            Self::Log => f.write_str("log"),
            Self::Blob(digest) => write!(f, "blobs/{digest}"),
        }
    }
}

impl FromStr for Part {
    type Err = BackupError;

    fn from_str(name: &str) -> Result<Self, BackupError> {
        let unknown = || BackupError::Malformed(format!("nothing in a backup is called {name:?}"));
        Ok(match name {
            "about.json" => Self::About,
            "authority.pem" => Self::Authority,
            "state" => Self::State,
            "log" => Self::Log,
            _ => {
                let digest = name.strip_prefix("blobs/").ok_or_else(unknown)?;
                Self::Blob(digest.parse().map_err(|_| unknown())?)
            }
        })
    }
}

/// Reads an archive, part by part. Reading from it gives the content of the part it stands at.
#[derive(Debug)]
pub struct Archive<R> {
    input: R,
    about: About,
    /// The part it stands at, and what is unread of it and of what comes after it.
    part: Part,
    left: u64,
    padding: usize,
    blobs: u64,
}

impl<R: Read> Archive<R> {
    /// Reads what the archive is of.
    pub fn open(mut input: R) -> Result<Self, BackupError> {
        let (part, size) = read_header(&mut input)?.ok_or(BackupError::Foreign("it is empty"))?;
        if part != Part::About || size > ABOUT_BYTES_MAX {
            return Err(BackupError::Foreign("it does not say what it is of"));
        }
        let mut text = Vec::new();
        (&mut input).take(size).read_to_end(&mut text)?;
        let about = parse_about(&text)?;
        let padding = tar::padding(size);
        Ok(Self { input, about, part, left: 0, padding, blobs: 0 })
    }

    pub fn about(&self) -> &About {
        &self.about
    }

    /// Bytes that are unread of the part it stands at.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Goes on to the next part. `None` says that nothing was missing, and that the end was the end.
    pub fn next_part(&mut self) -> Result<Option<Part>, BackupError> {
        io::copy(self, &mut io::sink())?;
        self.input.read_exact(&mut [0; BLOCK_BYTES][..self.padding]).map_err(cut)?;
        let Some((part, size)) = read_header(&mut self.input)? else {
            return self.finish().map(|()| None);
        };
        let follows = match (self.part, part) {
            (Part::About, Part::Authority) => true,
            (Part::Authority, Part::State) | (Part::State, Part::Log) => true,
            (Part::Log, Part::Blob(_)) => true,
            (Part::Blob(before), Part::Blob(next)) => before < next,
            _ => false,
        };
        if !follows {
            return Err(BackupError::Malformed(format!("{part} comes after {}", self.part)));
        }
        self.blobs += u64::from(matches!(part, Part::Blob(_)));
        (self.part, self.left, self.padding) = (part, size, tar::padding(size));
        Ok(Some(part))
    }

    fn finish(&mut self) -> Result<(), BackupError> {
        if self.part < Part::Log || self.blobs != self.about.blobs {
            let (found, expected) = (self.blobs, self.about.blobs);
            let what = format!("it ends after {}, with {found} of {expected} blobs", self.part);
            return Err(BackupError::Malformed(what));
        }
        // To the very end: only there an encrypted file proves to be whole.
        let mut rest = Vec::new();
        (&mut self.input).take(END_BYTES as u64).read_to_end(&mut rest)?;
        match rest.len() == END_BYTES - BLOCK_BYTES && rest.iter().all(|byte| *byte == 0) {
            true => Ok(()),
            false => Err(BackupError::Malformed("its end is not where it says".to_owned())),
        }
    }
}

impl<R: Read> Read for Archive<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = out.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        if len == 0 {
            return Ok(0);
        }
        let read = self.input.read(&mut out[..len])?;
        if read == 0 {
            return Err(BackupError::Malformed(format!("it ends within {}", self.part)).into());
        }
        self.left -= read as u64;
        Ok(read)
    }
}

fn read_header(input: &mut impl Read) -> Result<Option<(Part, u64)>, BackupError> {
    let mut block = [0; BLOCK_BYTES];
    input.read_exact(&mut block).map_err(cut)?;
    match tar::parse(&block)? {
        Some((name, size)) => Ok(Some((name.parse()?, size))),
        None => Ok(None),
    }
}

/// An input that ends early without saying why.
fn cut(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::Malformed("it ends early".to_owned()),
        _ => error.into(),
    }
}

/// The format comes first, for all time: what is around it may change with it.
fn parse_about(text: &[u8]) -> Result<About, BackupError> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let malformed =
        |error: serde_json::Error| BackupError::Malformed(format!("about.json: {error}"));
    let Version { format } = serde_json::from_slice(text).map_err(malformed)?;
    if format > FORMAT {
        return Err(BackupError::TooNew { found: format });
    }
    serde_json::from_slice(text).map_err(malformed)
}
