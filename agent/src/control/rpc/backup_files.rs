//! Handler for the RPC that lists and reads single files of a backup.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use novacron_guest_files::{FileError, FileOutput};
use novacron_protocol::backup::files::{BackupFileRequest, FileReply};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_transport::{IncomingCall, SessionError};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::RpcHandler;
use crate::backup::files::IDLE_TIMEOUT;
use crate::blocking;

/// Limit on concurrent requests, each of which has a thread.
pub(super) const FILE_READERS_MAX: usize = 4;
/// Parts of up to 64 KiB that may wait for the network.
const QUEUED_PARTS_MAX: usize = 8;
/// A download ends if its client accepts no part for this long, which frees the reader.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A part of the result; `Ok(None)` marks its end.
type ResultPart = Result<Option<FileOutput>, FileError>;

impl RpcHandler {
    pub(super) async fn backup_files(
        &self,
        call: IncomingCall,
        request: Box<BackupFileRequest>,
    ) -> Result<(), SessionError> {
        let Ok(permit) = Arc::clone(&self.file_readers).try_acquire_owned() else {
            return call.respond(&CallResponse::Rejected(CallRejection::Busy)).await;
        };
        let (disks, wanted) = (self.open_disks.clone(), request.clone());
        let Some(slot) = blocking::run(move || disks.slot(&wanted)).await else {
            return call.respond(&CallResponse::Rejected(CallRejection::Busy)).await;
        };
        let client = self.maintenance.client().clone();
        let (parts_tx, mut parts_rx) = mpsc::channel(QUEUED_PARTS_MAX);
        let runtime = Handle::current();
        let hypervisor = Arc::clone(self.workers.hypervisor());
        let reading = blocking::run_long(move || {
            let uses_kvm =
                || hypervisor.host_info().is_ok_and(|it| it.platform.is_some_and(|it| it.kvm));
            let send = |part| runtime.block_on(parts_tx.send_timeout(part, STALL_TIMEOUT)).is_ok();
            let mut is_whole = true;
            let result = slot.query(&request, &client, uses_kvm, |part| {
                is_whole = is_whole && send(Ok(Some(part)));
                is_whole
            });
            drop(permit);
            if is_whole {
                send(result.map(|()| None));
            }
        });
        let disks = self.open_disks.clone();
        tokio::spawn(async move {
            let _ = reading.await;
            tokio::time::sleep(IDLE_TIMEOUT).await;
            blocking::detach(move || disks.close_idle());
        });
        let rejection = match parts_rx.recv().await {
            Some(Ok(Some(FileOutput::Reply(reply @ FileReply::Listing(_))))) => {
                return call.respond(&CallResponse::BackupFiles(reply)).await;
            }
            Some(Ok(Some(FileOutput::Reply(reply)))) => {
                let body = ContentBody { parts_rx, pending: Bytes::new(), is_complete: false };
                return call.respond_with_body(&CallResponse::BackupFiles(reply), body).await;
            }
            Some(Err(error @ FileError::NotFound(_))) => CallRejection::NotFound(error.to_string()),
            Some(Err(error)) => CallRejection::Rejected(error.to_string()),
            _ => CallRejection::Rejected("the file system reader sent no reply".to_owned()),
        };
        call.respond(&CallResponse::Rejected(rejection)).await
    }
}

/// Content that ends with an error unless it is complete, so that no client keeps a partial file.
struct ContentBody {
    parts_rx: mpsc::Receiver<ResultPart>,
    pending: Bytes,
    is_complete: bool,
}

impl AsyncRead for ContentBody {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.pending.is_empty() && !self.is_complete {
            match ready!(self.parts_rx.poll_recv(context)) {
                Some(Ok(Some(FileOutput::Content(bytes)))) => self.pending = bytes.into(),
                Some(Ok(None)) => self.is_complete = true,
                Some(Err(error)) => {
                    tracing::warn!(?error, "cannot read a file from a backup");
                    return Poll::Ready(Err(io::Error::other(error)));
                }
                _ => return Poll::Ready(Err(io::ErrorKind::InvalidData.into())),
            }
        }
        let len = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending.split_to(len));
        Poll::Ready(Ok(()))
    }
}
