//! Key generation and certificate signing requests (CSRs).

use std::io;
use std::path::Path;

use novacron_protocol::identity::pki::TrustBundle;
use pem::Pem;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use super::{Identity, IdentityError};
use crate::pki::authority::new_key;
use crate::pki::pem_file;

/// A new private key and its PKCS #10 CSR. The key is never sent over the network.
#[derive(derive_more::Debug)]
#[debug("KeyRequest(..)")]
pub struct KeyRequest {
    key: KeyPair,
    csr: Vec<u8>,
}

impl KeyRequest {
    /// Generates an ECDSA P-256 key and its CSR.
    ///
    /// # Errors
    /// [`IdentityError::Key`] if key generation fails.
    pub fn generate() -> Result<Self, IdentityError> {
        Self::from_key(new_key().map_err(key_error)?)
    }

    /// Loads the key of an unfinished join from `dir`, or generates and stores one, so that a
    /// retried join uses the same key. [`Identity::save`] removes it.
    ///
    /// # Errors
    /// [`IdentityError`] if the key file cannot be read, parsed or written.
    pub fn load_or_generate(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(FILE_NAME);
        let io_error = |source| IdentityError::File { path: path.display().to_string(), source };
        match pem_file::read(&path) {
            Ok(sections) => {
                let key = pem_file::section(&sections, "PRIVATE KEY", 0)
                    .ok_or_else(|| super::damaged(&path, &"no private key found"))?;
                Self::from_key(KeyPair::try_from(key).map_err(key_error)?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let request = Self::generate()?;
                let key = Pem::new("PRIVATE KEY", request.key.serialized_der());
                pem_file::write(&path, &[key]).map_err(io_error)?;
                Ok(request)
            }
            Err(error) => Err(io_error(error)),
        }
    }

    /// Returns the CSR as DER.
    pub fn csr(&self) -> &[u8] {
        &self.csr
    }

    /// Combines this key with its issued certificate and the CA certificate (DER).
    ///
    /// # Errors
    /// As for [`Identity::new`].
    pub fn into_identity(self, certificate: &[u8], ca: &[u8]) -> Result<Identity, IdentityError> {
        Identity::new(self.key.serialized_der(), certificate, ca)
    }

    /// Like [`Self::into_identity`], for a cluster whose CA may have been rotated.
    ///
    /// # Errors
    /// As for [`Identity::new`].
    pub fn into_identity_with(
        self,
        certificate: &[u8],
        trust: TrustBundle,
    ) -> Result<Identity, IdentityError> {
        Identity::with_secret(self.key.serialized_der(), certificate, trust, rand::random())
    }

    /// Deletes the private key of an unfinished cluster join from `dir`, if there is one.
    pub(super) fn remove_pending(dir: &Path) -> io::Result<()> {
        match std::fs::remove_file(dir.join(FILE_NAME)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn from_key(key: KeyPair) -> Result<Self, IdentityError> {
        let mut params = CertificateParams::default();
        // Leave the subject empty, because the CA assigns the identity.
        params.distinguished_name = DistinguishedName::new();
        let csr = params.serialize_request(&key).map_err(key_error)?.der().to_vec();
        Ok(Self { key, csr })
    }
}

fn key_error(error: rcgen::Error) -> IdentityError {
    IdentityError::Key(error.to_string())
}

pub(super) const FILE_NAME: &str = "join-key.pem";
