//! Signatures of manifests. All hosts of a site share a scope's key, so only a signature tells which of
//! them wrote a backup.

use novacron_protocol::Digest;
use novacron_protocol::backup::keys::{HostSigner, KeyScope, ManifestAuthor, ManifestSignature};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use super::key::RepositoryKey;

/// Signs the manifests of one scope.
#[derive(Debug, Clone)]
pub(crate) struct ManifestSigner {
    pub(crate) signer: Option<HostSigner>,
    pub(crate) seed: RepositoryKey,
    pub(crate) scope: KeyScope,
}

impl ManifestSigner {
    pub(crate) fn sign(&self, id: &str, digest: Digest) -> ManifestSignature {
        let bytes = key_pair(&self.seed).sign(message(self.scope, id, digest).as_bytes());
        ManifestSignature { signer: self.signer, bytes: bytes.as_ref().to_vec() }
    }
}

impl RepositoryKey {
    /// Finds who wrote the manifest `id` in a `scope` of the repository that has this key.
    pub fn author(
        &self,
        scope: KeyScope,
        id: &str,
        digest: Digest,
        signature: Option<&ManifestSignature>,
    ) -> ManifestAuthor {
        let is_valid = |it: &&ManifestSignature| {
            let pair = key_pair(&self.of_signer(it.signer));
            let public = UnparsedPublicKey::new(&ED25519, pair.public_key());
            public.verify(message(scope, id, digest).as_bytes(), &it.bytes).is_ok()
        };
        match signature.filter(is_valid) {
            _ if scope == KeyScope::Unscoped => ManifestAuthor::KeyHolder,
            Some(it) => it.signer.map_or(ManifestAuthor::KeyHolder, ManifestAuthor::Host),
            None => ManifestAuthor::Unknown,
        }
    }
}

fn key_pair(seed: &RepositoryKey) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(seed.as_bytes()).expect("any 32 bytes are a seed")
}

fn message(scope: KeyScope, id: &str, digest: Digest) -> String {
    format!("novacron manifest {scope} {id} {digest}")
}

#[cfg(test)]
mod tests {
    use novacron_protocol::Timestamp;

    use super::*;

    #[test]
    fn host_cannot_sign_as_another_or_reuse_a_signature() {
        let (key, scope, digest) =
            (RepositoryKey::generate(), KeyScope::ControlPlane, Digest::of(b"a"));
        let host = "00000000-0000-7000-8000-000000000001".parse().unwrap();
        let [own, other] = [1, 2].map(|at| HostSigner { host, enrolment: Timestamp(at) });
        let sign = |signer| {
            ManifestSigner { signer, seed: key.of_signer(Some(own)), scope }.sign("1", digest)
        };
        let author = |id, digest, signer| key.author(scope, id, digest, Some(&sign(signer)));
        assert_eq!(author("1", digest, Some(own)), ManifestAuthor::Host(own));
        let forged = [
            author("2", digest, Some(own)),
            author("1", Digest::of(b"b"), Some(own)),
            author("1", digest, Some(other)),
            author("1", digest, None),
            key.author(scope, "1", digest, None),
        ];
        assert_eq!(forged, [ManifestAuthor::Unknown; 5]);
    }
}
