//! VM images. Their content is in the members' blob stores.

use novacron_protocol::limits::IMAGES_MAX;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::version::Version;
use novacron_protocol::{ByteCount, ImageId, MemberId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// An imported image. Its id is the digest of its manifest.
pub type Image = Object<ImageSpec>;

/// An image's boot configuration and size. Neither changes after the import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSpec {
    pub boot: ImageBoot,
    /// Total uncompressed size of the image's blobs.
    pub size: ByteCount,
}

/// Tracks which control-plane members store an image's data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageStatus {
    /// The members that have all blobs of the image, sorted.
    pub holders: Vec<MemberId>,
}

impl Spec for ImageSpec {
    type Id = ImageId;
    type Status = ImageStatus;
    type Key = ();
    const NOUN: &str = "image";
    const LIMIT: usize = IMAGES_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;
}
