//! Site credentials.

use novacron_protocol::limits::SITE_OBJECTS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// A credential that the hosts of one site accept without the control plane.
pub type SiteCredential = Object<SiteCredentialSpec>;

/// A site credential's site and hashed secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteCredentialSpec {
    pub site: Name,
    pub secret: Digest,
}

impl Spec for SiteCredentialSpec {
    type Id = ObjectId;
    type Status = ();
    /// The name of the site.
    type Key = String;
    const NOUN: &str = "site credential";
    const LIMIT: usize = SITE_OBJECTS_MAX;
    const SINCE: Version = Version::FEDERATION;

    fn keys(credential: &SiteCredential) -> Vec<String> {
        vec![credential.spec.site.to_string()]
    }
}
