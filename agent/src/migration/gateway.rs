//! Stands between the source's libvirt daemon and this host's.
//!
//! The source gets one Prepare and one Finish call for the expected VM, and no other access. It
//! chooses none of their files, sockets or names: the gateway writes both calls anew.

pub(super) mod rpc;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use novacron_protocol::migration::MigrationSocket;
use novacron_transport::Channel;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use virt::sys;

use self::rpc::{Message, MigrationArguments, Parameter};
use super::tunnel;
use crate::hypervisor::incoming::IncomingDomain;
use crate::hypervisor::libvirt::targets_of;

/// The guest arrives paused and with a definition, whatever the source asks for.
const FLAGS: u32 = sys::VIR_MIGRATE_LIVE
    | sys::VIR_MIGRATE_PEER2PEER
    | sys::VIR_MIGRATE_PAUSED
    | sys::VIR_MIGRATE_PERSIST_DEST;
const SOURCE_FLAGS: u32 = sys::VIR_MIGRATE_UNSAFE | sys::VIR_MIGRATE_PARALLEL;
const STORAGE_FLAGS: u32 = sys::VIR_MIGRATE_NON_SHARED_DISK | sys::VIR_MIGRATE_NON_SHARED_INC;
const DOMAIN_XML: &str = "destination_xml";
const CONNECTIONS: &str = "parallel.connections";

/// Checks and rewrites the libvirt calls of one incoming migration.
#[derive(Debug)]
pub(super) struct MigrationGateway {
    pub(super) domain: IncomingDomain,
    /// The directory of the sockets on which QEMU listens.
    pub(super) socket_dir: PathBuf,
}

impl MigrationGateway {
    /// Relays between the source's `remote` and this host's `libvirtd` until both have closed.
    /// `may_start` decides whether QEMU may still be started for the VM.
    pub(super) async fn relay(
        &self,
        remote: Channel,
        libvirtd: UnixStream,
        may_start: impl Future<Output = bool>,
    ) -> io::Result<()> {
        let (from_source, to_source) = remote.split();
        let (mut from_source, to_source) = (tunnel::reader(from_source), Mutex::new(to_source));
        let (mut from_local, mut to_local) = libvirtd.into_split();
        let is_prepared = AtomicBool::new(false);
        let reply = async |message: Message| {
            to_source.lock().await.write(message.encode().into()).await.map_err(io::Error::other)
        };
        let calls = async {
            let mut may_start = Some(may_start);
            while let Some(mut message) = Message::read(&mut from_source).await? {
                let is_in_order = match message.call() {
                    Some(rpc::PREPARE) => match may_start.take() {
                        Some(may_start) => may_start.await,
                        None => false,
                    },
                    // Finish finds its domain by name, which another VM could have.
                    Some(rpc::FINISH) => is_prepared.swap(false, Ordering::Relaxed),
                    _ => true,
                };
                match if is_in_order { self.payload(&message) } else { Err(forbidden()) } {
                    Ok(payload) => {
                        message.payload = payload;
                        to_local.write_all(&message.encode()).await?;
                    }
                    Err(error) => {
                        let (vm, call) = (self.domain.spec.vm, message.call());
                        tracing::warn!(%vm, call, %error, "refused a libvirt call of the migration source");
                        reply(message.refusal(&format!("the destination refuses: {error}")))
                            .await?;
                    }
                }
            }
            to_local.shutdown().await
        };
        let replies = async {
            while let Some(message) = Message::read(&mut from_local).await? {
                is_prepared.fetch_or(message.is_prepared(), Ordering::Relaxed);
                reply(message).await?;
            }
            io::Result::Ok(())
        };
        // libvirtd closes its end after the source has.
        tokio::select! {
            Err(error) = calls => return Err(error),
            ended = replies => ended?,
        }
        to_source.into_inner().finish();
        Ok(())
    }

    /// Returns the arguments with which this host's libvirtd gets the source's `message`.
    fn payload(&self, message: &Message) -> io::Result<Vec<u8>> {
        match message.call() {
            None if message.is_keepalive() => Ok(Vec::new()),
            Some(call) if rpc::WITHOUT_ARGUMENTS.contains(&call) => Ok(Vec::new()),
            Some(rpc::SUPPORTS_FEATURE) if message.payload.len() == 4 => {
                Ok(message.payload.clone())
            }
            Some(rpc::OPEN) => Ok(rpc::open_arguments("qemu:///system")),
            Some(call @ (rpc::PREPARE | rpc::FINISH)) => {
                let theirs = MigrationArguments::decode(&message.payload)?;
                Ok(self.arguments(&theirs, call == rpc::PREPARE)?.encode())
            }
            _ => Err(forbidden()),
        }
    }

    fn arguments(
        &self,
        theirs: &MigrationArguments,
        is_prepare: bool,
    ) -> io::Result<MigrationArguments> {
        let text = |name: &str, value: String| (name.to_owned(), Parameter::Text(value));
        let uri =
            |it: MigrationSocket| format!("unix://{}", self.socket_dir.join(it.as_str()).display());
        let mut parameters = vec![text("destination_name", self.domain.spec.name.to_string())];
        let mut flags = FLAGS | theirs.flags & (SOURCE_FLAGS | STORAGE_FLAGS);
        if is_prepare {
            let Some(Parameter::Text(xml)) = theirs.parameter(DOMAIN_XML) else {
                return Err(forbidden());
            };
            let xml = self.domain.live(xml).map_err(io::Error::other)?;
            // QEMU exports these disks to the source. Without a list, it would export shared ones too.
            let copied = self.domain.spec.disks.iter().filter(|disk| disk.is_copied());
            let targets = targets_of(&xml, copied);
            if targets.is_empty() {
                flags &= !STORAGE_FLAGS;
            } else {
                parameters.push(text("disks_uri", uri(MigrationSocket::Disks)));
            }
            parameters.extend(targets.into_iter().map(|target| text("migrate_disks", target)));
            parameters
                .extend([text(DOMAIN_XML, xml), text("migrate_uri", uri(MigrationSocket::Memory))]);
            if let Some(count @ Parameter::Int(1..=255)) = theirs.parameter(CONNECTIONS) {
                parameters.push((CONNECTIONS.to_owned(), count.clone()));
            }
        }
        let cookie = match theirs.cookie.as_str() {
            "" => String::new(),
            cookie => self.domain.cookie(cookie).map_err(io::Error::other)?,
        };
        let is_cancelled = (!is_prepare).then_some(theirs.is_cancelled != Some(false));
        Ok(MigrationArguments { parameters, cookie, flags, is_cancelled })
    }
}

fn forbidden() -> io::Error {
    io::Error::other("a migration source may only send its VM")
}
