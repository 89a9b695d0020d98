//! Decides which blobs a project may use.
//!
//! All projects share one store. A project sees a blob only after proving that it has the content:
//! by uploading it, or by owning an image with it. Otherwise, a digest would be enough to detect or
//! copy another project's data.

use std::collections::BTreeSet;

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::identity::project::Project;
use novacron_protocol::limits::BLOB_UPLOADS_RETAINED;
use novacron_protocol::{Digest, ImageId};

use super::{BlobError, BlobStore};

/// The blobs that projects have uploaded since this member started, as hashes of the project's id
/// and the digest. When `current` is full, it replaces `previous`.
#[derive(Debug, Default)]
pub(super) struct RecentUploads {
    current: BTreeSet<[u8; 16]>,
    previous: BTreeSet<[u8; 16]>,
}

impl BlobStore {
    /// Records that `project` has uploaded the content of a blob.
    pub(crate) fn record_upload(&self, project: &Project, digest: Digest) {
        let mut recent = self.inner.recent.lock();
        if recent.current.len() >= BLOB_UPLOADS_RETAINED {
            recent.previous = std::mem::take(&mut recent.current);
        }
        recent.current.insert(upload_key(project, digest));
    }

    /// Whether `project` has recently uploaded a blob to this member.
    pub(crate) fn has_uploaded(&self, project: &Project, digest: Digest) -> bool {
        let (key, recent) = (upload_key(project, digest), self.inner.recent.lock());
        recent.current.contains(&key) || recent.previous.contains(&key)
    }

    /// Like [`Self::missing`], but also lists the blobs that `project` may not use.
    pub(crate) async fn missing_in(
        &self,
        state: &State,
        project: &Project,
        mut digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, BlobError> {
        let mut missing: BTreeSet<Digest> =
            digests.iter().copied().filter(|it| !self.has_uploaded(project, *it)).collect();
        let images: Vec<ImageId> = state
            .images()
            .filter(|image| image.meta.project == project.meta.name)
            .map(|image| image.meta.id)
            .collect();
        for image in images {
            if missing.is_empty() {
                break;
            }
            // If this member lacks the manifest, the project has to upload the image's blobs again.
            for digest in self.blobs_of([image]).await.unwrap_or_default() {
                missing.remove(&digest);
            }
        }
        let usable = digests.iter().copied().filter(|it| !missing.contains(it)).collect();
        missing.extend(self.missing(usable).await?);
        digests.retain(|digest| missing.remove(digest));
        Ok(digests)
    }
}

fn upload_key(project: &Project, digest: Digest) -> [u8; 16] {
    let hash = Digest::of(&[&project.meta.id.as_bytes()[..], &digest.0[..]].concat());
    *hash.0.first_chunk().expect("a digest has 32 bytes")
}
