//! Transfers between the hosts of two sites, which cross both uplinks.
//!
//! Only the sender can limit the rate, so the receiver tells it the limit of its own site.

use bytes::Bytes;
use novacron_protocol::site::transfer::{TransferClass, TransferDirection};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{Bitrate, VmId};
use novacron_transport::{Body, IncomingCall, Session, SessionError};
use tokio::io::AsyncReadExt as _;
use tokio_util::task::AbortOnDropHandle;

use super::{TransferSpec, Transfers};

impl Transfers {
    /// Makes `session` a transfer of `vm` until the result is dropped, unless it stays within the site.
    pub(crate) async fn begin_sending(
        &self,
        session: &Session,
        vm: VmId,
        spec: TransferSpec,
    ) -> Option<AbortOnDropHandle<()>> {
        let mut limits = self.ask_limits(session, spec.class, vm).await.ok()??;
        let (transfer, session) = (self.begin_on(spec, Some(session)), session.clone());
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok(limit) = limits.read_u64().await {
                transfer.with(|it| {
                    it.peer_limit = (limit > 0).then_some(Bitrate(limit));
                    it.enforce();
                });
            }
            session.closed().await;
        })))
    }

    /// Returns the stream of the receiver's limits, or `None` if `session` stays within the site.
    pub(crate) async fn ask_limits(
        &self,
        session: &Session,
        class: TransferClass,
        vm: VmId,
    ) -> Result<Option<Body>, SessionError> {
        let request = CallRequest::ShareUplink { site: self.0.lock().site.clone(), class, vm };
        let (response, limits) = session.call(TrafficClass::Command, &request).await?;
        Ok(matches!(response, CallResponse::Done).then_some(limits))
    }

    /// Serves [`CallRequest::ShareUplink`] for a sender in `site`, or in another cluster for `None`.
    pub(crate) async fn serve_receiving(
        &self,
        (session, call): (&Session, IncomingCall),
        site: Option<String>,
        (class, vm): (TransferClass, VmId),
    ) -> Result<(), SessionError> {
        if site.is_some_and(|site| site == self.0.lock().site) && !session.is_relayed() {
            let rejection = CallRejection::Rejected("both hosts are in one site".to_owned());
            return call.respond(&CallResponse::Rejected(rejection)).await;
        }
        let transfer = self.begin_on(
            TransferSpec::new(class, TransferDirection::Download, Some(vm)),
            Some(session),
        );
        let (mut limit_rx, abandoned) =
            (transfer.with(|it| it.limit_tx.subscribe()), call.abandoned());
        let (_reader, mut writer) = call.open_channel(&CallResponse::Done).await?.split();
        let announce = async {
            loop {
                let limit = limit_rx.borrow_and_update().unwrap_or_default();
                writer.write(Bytes::copy_from_slice(&limit.0.to_be_bytes())).await?;
                limit_rx.changed().await.expect("the transfer outlives this loop");
            }
        };
        tokio::select! {
            failed = announce => failed,
            () = abandoned => Ok(()),
        }
    }
}
