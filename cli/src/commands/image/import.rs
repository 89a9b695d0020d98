//! Uploads a VM image to the control plane in chunks, each identified by its digest.
//!
//! The first pass over the files hashes every chunk. The server then reports which chunks it lacks.
//! The second pass reads, verifies, compresses and uploads only those chunks. Repeating an
//! interrupted import therefore continues where it stopped.
//!
//! Only three chunks and the list of digests are held in memory. The list takes 36 MB per TiB of
//! image data.

mod format;
mod upload;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use novacron_protocol::limits::{CHUNK_BYTES, CHUNKS_MAX};
use novacron_protocol::storage::image::{
    FileRole, ImageChunk, ImageFile, ImageManifest, ManifestFile,
};
use novacron_protocol::{ByteCount, Digest, ImageId, Name};

use crate::error::{CliError, CliResult};
pub(crate) use upload::{UploadError, upload, upload_ahead};

/// A file that becomes part of an image.
#[derive(Debug, Clone)]
pub(crate) struct SourceFile {
    pub(crate) path: PathBuf,
    pub(crate) role: SourceRole,
}

/// The purpose of a file in a VM image. `Disk` covers both raw and qcow2 files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceRole {
    Disk,
    /// A disk that is imported as raw, without format detection.
    RawDisk,
    /// A qcow2 file with the content of a data disk.
    DataDisk,
    Kernel,
    Initrd,
}

/// An image that is hashed but not yet uploaded.
#[derive(Debug)]
pub(crate) struct PreparedImage {
    pub(crate) id: ImageId,
    pub(crate) manifest: ImageManifest,
    /// The serialized form of `manifest`. The image's ID is the digest of these bytes.
    pub(crate) encoded: Vec<u8>,
    /// The local files to upload, in the same order as `manifest.files`.
    pub(crate) sources: Vec<SourceFile>,
}

impl PreparedImage {
    pub(crate) fn size(&self) -> ByteCount {
        self.manifest.files.iter().map(|file| file.file.size).sum()
    }
}

/// Hashes all files and builds the manifest. Calls `on_progress` with the size of each chunk.
pub(crate) fn prepare(
    sources: Vec<SourceFile>,
    cmdline: String,
    project: Option<Name>,
    mut on_progress: impl FnMut(&Path, ByteCount),
) -> CliResult<PreparedImage> {
    let mut files = Vec::with_capacity(sources.len());
    for source in &sources {
        files.push(read(source, |bytes| on_progress(&source.path, bytes))?);
    }
    let manifest = ImageManifest { project, files, cmdline };
    let (id, encoded) = manifest.to_blob().map_err(|error| {
        CliError::new(format!("cannot build an image from these files: {error}"))
    })?;
    Ok(PreparedImage { id, manifest, encoded, sources })
}

/// Hashes one file and its chunks.
fn read(source: &SourceFile, mut on_progress: impl FnMut(ByteCount)) -> CliResult<ManifestFile> {
    let mut file = open(&source.path)?;
    let (role, virtual_size) = format::inspect(source, &mut file)?;
    let mut whole = blake3::Hasher::new();
    let mut chunks = Vec::new();
    let mut size = 0;
    loop {
        let chunk =
            next_chunk(&mut file).map_err(|error| CliError::unreadable(&source.path, &error))?;
        if chunk.is_empty() {
            break;
        }
        if chunks.len() == CHUNKS_MAX {
            let most = ByteCount(CHUNKS_MAX as u64 * CHUNK_BYTES);
            return Err(CliError::new(format!(
                "{} is larger than the limit of {most}",
                source.path.display()
            )));
        }
        whole.update(&chunk);
        let len = u32::try_from(chunk.len()).expect("a chunk is at most 1 MiB");
        chunks.push(ImageChunk { digest: Digest::of(&chunk), len });
        size += chunk.len() as u64;
        on_progress(ByteCount(chunk.len() as u64));
    }
    if chunks.is_empty() {
        return Err(CliError::new(format!("{} is empty", source.path.display())));
    }
    let size = ByteCount(size);
    let virtual_size = match role {
        FileRole::RawDisk => size,
        FileRole::Qcow2Disk | FileRole::DataDisk | FileRole::Kernel | FileRole::Initrd => {
            virtual_size
        }
    };
    let digest = Digest(*whole.finalize().as_bytes());
    Ok(ManifestFile { file: ImageFile { role, digest, size, virtual_size }, chunks })
}

/// Reads the next [`CHUNK_BYTES`] bytes of an image file, or fewer at the end of the file.
fn next_chunk(reader: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(usize::try_from(CHUNK_BYTES).expect("1 MiB fits"));
    reader.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
    Ok(chunk)
}

fn open(path: &Path) -> CliResult<File> {
    let file = File::open(path).map_err(|error| CliError::unreadable(path, &error))?;
    let kind = file.metadata().map_err(|error| CliError::unreadable(path, &error))?.file_type();
    if !kind.is_file() {
        return Err(CliError::new(format!("{} is not a regular file", path.display()))
            .hint("copy the data to a regular file first; the import reads it more than once"));
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    pub(crate) fn prepared(content: &[u8]) -> (tempfile::TempDir, PreparedImage) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        fs::write(&path, content).unwrap();
        let source = SourceFile { path, role: SourceRole::Disk };
        let prepared = prepare(vec![source], String::new(), None, |_, _| {}).unwrap();
        (dir, prepared)
    }

    #[test]
    fn files_of_odd_sizes_are_cut_so_that_the_chunks_add_up() {
        let chunk = usize::try_from(CHUNK_BYTES).unwrap();
        for size in [1, 511, chunk - 1, chunk, chunk + 1, 3 * chunk, 3 * chunk + 12_345] {
            let content: Vec<u8> = (0..size).map(|at| (at * 7 % 251) as u8).collect();
            let (_dir, prepared) = prepared(&content);
            let file = &prepared.manifest.files[0];
            assert_eq!(file.file.role, FileRole::RawDisk);
            assert_eq!(file.file.size, ByteCount(size as u64));
            assert_eq!(file.file.virtual_size, ByteCount(size as u64));
            assert_eq!(file.file.digest, Digest::of(&content));
            assert_eq!(file.chunks.len(), size.div_ceil(chunk));
            for (part, chunk) in content.chunks(chunk).zip(&file.chunks) {
                assert_eq!((chunk.digest, chunk.len as usize), (Digest::of(part), part.len()));
            }
            assert_eq!(ImageManifest::from_blob(&prepared.encoded).unwrap(), prepared.manifest);
            assert_eq!(prepared.id.0, Digest::of(&prepared.encoded));
        }
    }

    #[test]
    fn image_id_depends_only_on_content() {
        assert_eq!(prepared(b"content").1.id, prepared(b"content").1.id);
        assert_ne!(prepared(b"content").1.id, prepared(b"contenu").1.id);
    }

    #[test]
    fn a_kernel_with_an_initrd_and_a_command_line_is_an_image() {
        let dir = tempfile::tempdir().unwrap();
        let source = |name: &str, role| {
            let path = dir.path().join(name);
            fs::write(&path, name).unwrap();
            SourceFile { path, role }
        };
        let sources =
            vec![source("vmlinuz", SourceRole::Kernel), source("initrd", SourceRole::Initrd)];
        let mut read = 0;
        let prepared =
            prepare(sources, "console=ttyS0".to_owned(), None, |_, bytes| read += bytes.0).unwrap();
        let roles: Vec<FileRole> =
            prepared.manifest.files.iter().map(|file| file.file.role).collect();
        assert_eq!(roles, [FileRole::Kernel, FileRole::Initrd]);
        assert_eq!((read, prepared.size()), (13, ByteCount(13)));
        assert!(
            prepared.manifest.files.iter().all(|file| file.file.virtual_size == ByteCount::ZERO)
        );
    }

    #[test]
    fn invalid_source_is_rejected_with_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let empty = dir.path().join("empty");
        fs::write(&empty, b"").unwrap();
        for (path, cause) in [
            (empty, "empty is empty"),
            (dir.path().to_owned(), "is not a regular file"),
            (dir.path().join("none"), "cannot read"),
        ] {
            let source = SourceFile { path, role: SourceRole::Kernel };
            let failure = prepare(vec![source], String::new(), None, |_, _| {}).unwrap_err();
            assert!(failure.to_string().contains(cause), "{failure}");
        }
        let source = dir.path().join("kernel");
        fs::write(&source, b"x").unwrap();
        let source = SourceFile { path: source, role: SourceRole::Initrd };
        let failure = prepare(vec![source], String::new(), None, |_, _| {}).unwrap_err();
        assert!(failure.to_string().contains("an image needs"), "{failure}");
    }
}
