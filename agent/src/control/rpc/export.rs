//! Handler for the RPC that exports a VM's disks.

use novacron_protocol::VmId;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::export::ExportFile;
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_transport::{IncomingCall, SessionError};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::{LoopQuery, RpcHandler};
use crate::blocking;

impl RpcHandler {
    pub(super) async fn export(
        &self,
        call: IncomingCall,
        vm: VmId,
        only: Option<ExportFile>,
    ) -> Result<(), SessionError> {
        let Ok(_permit) = self.exports.try_acquire() else {
            return call
                .respond(&CallResponse::Rejected(rejected("its host is busy with other exports")))
                .await;
        };
        let abandoned = call.abandoned();
        let archive = tokio::select! {
            archive = Box::pin(self.open_archive(vm, only)) => archive,
            () = abandoned => return Ok(()),
        };
        match archive {
            Ok(archive) => call.respond_with_body(&CallResponse::Done, archive).await,
            Err(rejection) => call.respond(&CallResponse::Rejected(rejection)).await,
        }
    }

    /// Copies the VM's disks. Dropping the future aborts the copy.
    async fn open_archive(
        &self,
        vm: VmId,
        only: Option<ExportFile>,
    ) -> Result<UnixStream, CallRejection> {
        let cancellation = CancellationToken::new();
        let _cancel_on_drop = cancellation.clone().drop_guard();
        // Claim the disks first, because the VM may change or leave during the wait.
        let claim = self.copier.claim_for_export(vm, &cancellation).await;
        let vms = self.query_loop(LoopQuery::HostState).await?.desired.vms;
        let desired =
            vms.into_iter().find(|it| it.id == vm && it.migration_role == MigrationRole::Resident);
        let desired =
            desired.ok_or_else(|| rejected("it is migrating or is no longer on its host"))?;
        let copier = self.copier.clone();
        let copy = move || copier.export(&desired, only.as_ref(), claim, &cancellation);
        let archive = blocking::run_long(copy).await.map_err(rejected)?.map_err(rejected)?;
        archive.into_stream().map_err(rejected)
    }
}

fn rejected(reason: impl ToString) -> CallRejection {
    CallRejection::Rejected(reason.to_string())
}
