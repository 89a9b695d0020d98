//! Makes the requests of a backup or a restore count as one transfer.

use std::sync::Arc;
use std::thread;

use novacron_protocol::backup::keys::{DerivedKey, KeyScope};
use novacron_protocol::backup::objects::ObjectRequest;
use novacron_protocol::{ByteCount, ObjectId};
use novacron_repository::access::{MemberLink, StoreClient};
use novacron_repository::store::{StoreError, Throttle};

use super::{Transfer, TransferPath, TransferSpec, Transfers};

/// Requests up to this size pass a spent quota, so that a failed backup can clean up.
const METADATA_BYTES_MAX: usize = 4 << 10;

#[derive(Debug)]
struct PacedLink {
    inner: Arc<dyn MemberLink>,
    transfer: Arc<Transfer>,
}

impl Transfers {
    /// Returns a `client` whose traffic on the uplink is a transfer, until its last clone is dropped.
    pub(crate) fn pace_client(&self, client: &StoreClient, spec: TransferSpec) -> StoreClient {
        let transfer = Arc::new(self.begin(spec));
        let members = client.members.clone().map(|inner| -> Arc<dyn MemberLink> {
            Arc::new(PacedLink { inner, transfer: Arc::clone(&transfer) })
        });
        let throttle = client.throttle.clone().map(|inner| -> Throttle {
            Arc::new(move |direction, bytes| {
                transfer.with(|it| it.path = TransferPath::Repository);
                pace(&transfer, bytes);
                inner(direction, bytes);
            })
        });
        StoreClient { throttle, members }
    }
}

fn pace(transfer: &Transfer, bytes: usize) {
    let mut bytes = ByteCount(bytes as u64);
    while bytes > ByteCount::ZERO {
        thread::sleep(transfer.reserve(&mut bytes));
    }
}

impl MemberLink for PacedLink {
    fn access(&self, request: ObjectRequest, body: &[u8]) -> Result<Vec<u8>, StoreError> {
        if body.len() > METADATA_BYTES_MAX && self.transfer.all.is_quota_spent() {
            return Err(StoreError::Other("the quota of the site's uplink is spent".to_owned()));
        }
        let response = self.inner.access_paced(request, body, &|len| pace(&self.transfer, len))?;
        pace(&self.transfer, response.len());
        Ok(response)
    }

    fn key(&self, repository: ObjectId, scope: KeyScope) -> Result<DerivedKey, StoreError> {
        self.inner.key(repository, scope)
    }
}
