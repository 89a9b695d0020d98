//! Images: a few files, split into content-addressed chunks.
//!
//! A blob (chunk or manifest) is stored and sent as zstd frames, but is identified by the digest of
//! its uncompressed content, so recompression does not change its id.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::encoding::codec::{self, CodecError};
use crate::limits::{BLOB_BYTES_MAX, CHUNK_BYTES, CHUNKS_MAX, IMAGE_FILES_MAX, TEXT_LEN_MAX};
use crate::{ByteCount, Digest, ImageId, Name};

/// Purpose of a file in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[serde(rename_all = "kebab-case")]
#[derive(Deserialize, utoipa::ToSchema)]
pub enum FileRole {
    /// A bootable raw disk; VMs get a qcow2 overlay on it.
    RawDisk,
    /// A bootable qcow2 disk; VMs get a qcow2 overlay on it.
    Qcow2Disk,
    /// A Linux kernel for direct boot.
    Kernel,
    /// The initrd that goes with the kernel.
    Initrd,
    /// A qcow2 disk with the initial content of a data disk. A VM's disk `image-1` starts as a copy
    /// of the first such file, `image-2` of the second, and so on.
    DataDisk,
}

/// One file of an image. The agent fetches all files before it starts a VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImageFile {
    pub role: FileRole,
    /// Digest of the whole file.
    pub digest: Digest,
    pub size: ByteCount,
    /// Size of the disk as the guest sees it. For a raw disk, this equals `size`. For a qcow2 disk,
    /// it comes from the qcow2 header. For a kernel or initrd, it is 0.
    pub virtual_size: ByteCount,
}

/// The image metadata that an agent needs to boot a VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImageBoot {
    pub image: ImageId,
    pub files: Vec<ImageFile>,
    /// Kernel command line of a direct boot; empty without a kernel.
    pub cmdline: String,
}

/// Digest and length of one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ImageChunk {
    pub digest: Digest,
    pub len: u32,
}

/// An image file and its chunks, in order.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ManifestFile {
    pub file: ImageFile,
    pub chunks: Vec<ImageChunk>,
}

/// Lists the content of an image. The encoded manifest is a blob whose digest is the image id.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ImageManifest {
    /// The image's project; `None` for the default project. It gives the same files a different
    /// image id in each project.
    pub project: Option<Name>,
    pub files: Vec<ManifestFile>,
    pub cmdline: String,
}

/// Error decoding or validating an image manifest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("an image must have 1 to {IMAGE_FILES_MAX} files, not {0}")]
    FileCount(usize),
    #[error("an image needs exactly one disk, or a kernel with an optional initrd and disk")]
    Roles,
    #[error("the chunks of the {role:?} file do not add up to its size of {size}")]
    Chunks { role: FileRole, size: ByteCount },
    #[error("a kernel command line must have at most {TEXT_LEN_MAX} printable characters")]
    Cmdline,
}

impl ImageManifest {
    /// Encodes the manifest and returns the image id with the encoded bytes.
    ///
    /// # Errors
    /// If the manifest fails validation.
    pub fn to_blob(&self) -> Result<(ImageId, Vec<u8>), ManifestError> {
        self.validate()?;
        let bytes = codec::encode(self)?;
        Ok((ImageId(Digest::of(&bytes)), bytes))
    }

    /// Decodes and validates an untrusted manifest.
    ///
    /// # Errors
    /// If the bytes are malformed or the manifest is inconsistent.
    pub fn from_blob(bytes: &[u8]) -> Result<Self, ManifestError> {
        let manifest: Self = codec::decode(bytes, BLOB_BYTES_MAX)?;
        manifest.validate()?;
        Ok(manifest)
    }

    pub fn boot(&self, image: ImageId) -> ImageBoot {
        let files = self.files.iter().map(|file| file.file.clone()).collect();
        ImageBoot { image, files, cmdline: self.cmdline.clone() }
    }

    /// Iterates over all chunks in file order. Digests can repeat.
    pub fn chunks(&self) -> impl Iterator<Item = &ImageChunk> {
        self.files.iter().flat_map(|file| &file.chunks)
    }

    fn validate(&self) -> Result<(), ManifestError> {
        if !(1..=IMAGE_FILES_MAX).contains(&self.files.len()) {
            return Err(ManifestError::FileCount(self.files.len()));
        }
        let count = |wanted: &[FileRole]| {
            self.files.iter().filter(|file| wanted.contains(&file.file.role)).count()
        };
        let disks = count(&[FileRole::RawDisk, FileRole::Qcow2Disk]);
        let (kernels, initrds) = (count(&[FileRole::Kernel]), count(&[FileRole::Initrd]));
        if disks > 1 || kernels > 1 || initrds > kernels || disks + kernels == 0 {
            return Err(ManifestError::Roles);
        }
        let text = |c: char| !c.is_control();
        if self.cmdline.len() > TEXT_LEN_MAX || !self.cmdline.chars().all(text) {
            return Err(ManifestError::Cmdline);
        }
        self.files.iter().try_for_each(ManifestFile::validate)
    }
}

impl ManifestFile {
    fn validate(&self) -> Result<(), ManifestError> {
        let invalid = || ManifestError::Chunks { role: self.file.role, size: self.file.size };
        let full_chunks = self.file.size.0 / CHUNK_BYTES;
        let rest = self.file.size.0 % CHUNK_BYTES;
        let expected = full_chunks + u64::from(rest > 0);
        if self.chunks.len() as u64 != expected || self.chunks.len() > CHUNKS_MAX || expected == 0 {
            return Err(invalid());
        }
        let expected_len = |at: usize| if (at as u64) < full_chunks { CHUNK_BYTES } else { rest };
        let has_expected_len =
            |(at, chunk): (usize, &ImageChunk)| u64::from(chunk.len) == expected_len(at);
        if self.chunks.iter().enumerate().all(has_expected_len) { Ok(()) } else { Err(invalid()) }
    }
}

impl ImageBoot {
    pub fn file(&self, role: FileRole) -> Option<&ImageFile> {
        self.files.iter().find(|file| file.role == role)
    }

    pub fn disk(&self) -> Option<&ImageFile> {
        self.file(FileRole::RawDisk).or_else(|| self.file(FileRole::Qcow2Disk))
    }

    /// Iterates over the data disks, each with the name of the VM disk that it initializes.
    pub fn data_disks(&self) -> impl Iterator<Item = (String, &ImageFile)> {
        let files = self.files.iter().filter(|file| file.role == FileRole::DataDisk);
        files.enumerate().map(|(index, file)| (format!("image-{}", index + 1), file))
    }

    /// Returns the initial content of the VM's data disk `name`, if the image has any.
    pub fn data_disk(&self, name: &Name) -> Option<&ImageFile> {
        self.data_disks().find(|(disk, _)| disk == name.as_str()).map(|(_, file)| file)
    }

    pub fn size(&self) -> ByteCount {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Returns an upper bound on the CBOR-encoded size of this image metadata, in bytes.
    pub fn encoded_len_max(&self) -> usize {
        // The field names, image id and length prefixes need at most 64 bytes of CBOR. Each
        // `ImageFile` needs at most 96 bytes.
        64 + self.files.len() * 96 + self.cmdline.len()
    }
}
