//! Serves blobs (the chunks and manifests of VM images) to control-plane members and host agents. A
//! blob can be sent unchanged from disk, recompressed, or as a delta against data that the receiver
//! already has.

use bytes::Bytes;
use novacron_hde::delta::{BaseSignature, encode_once};
use novacron_protocol::Digest;
use novacron_protocol::limits::CHUNK_BYTES;
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_transport::{IncomingCall, Session, SessionError};

use super::{BlobDir, BlobError, BlobStore, StoredBlob};

/// Maximum size of a blob that may be recompressed or delta-encoded for sending. Larger blobs are
/// sent unchanged from disk. Only a manifest, which lists the chunks of a VM image, can be that
/// large.
const RECODE_BYTES_MAX: u64 = 2 * CHUNK_BYTES;
/// Image chunks are not recompressed for links faster than this (200 Mbit/s). On such links,
/// recompression costs more time than it saves. Delta encoding is still allowed.
const RECODE_BYTES_PER_S_MAX: f64 = 25e6;
/// Recompression or delta encoding must shrink a blob by at least 5 %. Otherwise the blob is sent
/// unchanged from disk.
const SIZE_RATIO_MAX: f64 = 0.95;

/// A blob that was recompressed or delta-encoded for one requesting peer.
#[derive(Debug)]
pub(super) struct EncodedBlob {
    pub(super) bytes: Bytes,
    content_len: u64,
}

impl BlobStore {
    /// Responds to a blob request with the stored bytes.
    ///
    /// # Errors
    /// If the response cannot be sent.
    pub async fn serve(
        &self,
        session: &Session,
        call: IncomingCall,
        digest: Digest,
    ) -> Result<(), SessionError> {
        match self.stored(digest).await {
            Ok(StoredBlob { file, len: stored_len, content_len }) => {
                call.respond_with_body(&CallResponse::Blob { stored_len }, file).await?;
                if let Some(content_len) = content_len {
                    session.count_compressed(content_len, stored_len);
                }
                Ok(())
            }
            Err(error @ BlobError::Missing(_)) => {
                let rejection = CallRejection::NotFound(error.to_string());
                call.respond(&CallResponse::Rejected(rejection)).await
            }
            Err(error) => {
                tracing::warn!("blob {digest} could not be read: {error}");
                let rejection = CallRejection::Unavailable(error.to_string());
                call.respond(&CallResponse::Rejected(rejection)).await
            }
        }
    }

    /// Responds to a blob request with the encoding that transfers fastest at `bytes_per_s`.
    ///
    /// # Errors
    /// If the response cannot be sent.
    pub async fn serve_encoded(
        &self,
        session: &Session,
        call: IncomingCall,
        digest: Digest,
        signature: &[u8],
        bytes_per_s: f64,
    ) -> Result<(), SessionError> {
        let signature = match BaseSignature::decode(signature) {
            Ok(signature) => signature,
            Err(error) => {
                let rejection = CallRejection::Rejected(error.to_string());
                return call.respond(&CallResponse::Rejected(rejection)).await;
            }
        };
        let encoded =
            self.blocking(move |inner| inner.encoded(digest, signature, bytes_per_s)).await;
        match encoded {
            Ok(Some(EncodedBlob { bytes, content_len })) => {
                let delta_len = bytes.len() as u64;
                call.respond_with_bytes(&CallResponse::DeltaBlob { delta_len }, bytes).await?;
                session.count_compressed(content_len, delta_len);
                Ok(())
            }
            // Fall back to sending the blob as stored. If the blob is unreadable, `serve` reports
            // the error to the peer.
            Ok(None) | Err(_) => self.serve(session, call, digest).await,
        }
    }
}

impl BlobDir {
    /// Shrinks a blob for sending, by recompression or delta encoding. `signature` describes the
    /// data that the receiver already has, which serves as the base of the delta.
    ///
    /// Returns `None` if the blob is too large to process, or if sending it unchanged would be
    /// about as fast.
    pub(super) fn encoded(
        &self,
        digest: Digest,
        signature: BaseSignature,
        bytes_per_s: f64,
    ) -> Result<Option<EncodedBlob>, BlobError> {
        let stored = self.size(&digest)?.ok_or(BlobError::Missing(digest))?;
        let fast = signature.is_empty() && bytes_per_s > RECODE_BYTES_PER_S_MAX;
        if fast || stored.0 > RECODE_BYTES_MAX {
            return Ok(None);
        }
        let content = Bytes::from(self.content(&digest)?);
        let bytes = encode_once(signature, &content, bytes_per_s);
        let is_worth_it = (bytes.len() as f64) < stored.0 as f64 * SIZE_RATIO_MAX;
        Ok(is_worth_it.then_some(EncodedBlob { bytes, content_len: content.len() as u64 }))
    }
}
