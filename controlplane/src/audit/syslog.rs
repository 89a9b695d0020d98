//! Forwards audit records to a syslog server: RFC 5424 messages over TCP, one per line (RFC 6587
//! section 3.4.2).

use std::io;
use std::time::Duration;

use novacron_controlplane_core::audit::BLOCK_RECORDS;
use novacron_controlplane_core::command::AuditCommand;
use novacron_controlplane_core::{Command, Envelope};
use novacron_daemon::Clock;
use novacron_protocol::DialAddress;
use novacron_protocol::identity::audit::AuditResult;
use syslog_fmt::v5424::{Config, Msg};
use syslog_fmt::{Facility, Severity};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::archive::AuditArchive;
use super::reader::AuditReader;
use crate::cluster::ClusterHandle;
use crate::threads::run_blocking;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of blocks of audit records sent over one connection.
const BATCH_BLOCKS: u64 = 16;

/// Sends new audit records to `server` while this member is the leader.
///
/// The position is replicated, so the next leader continues from it. A batch that fails is sent
/// again, so the server may receive duplicates.
pub async fn forward_to_syslog(
    archive: AuditArchive,
    cluster: ClusterHandle,
    clock: Clock,
    server: DialAddress,
) {
    let mut is_failing = false;
    loop {
        let result = forward_batch(&archive, &cluster, clock, &server).await;
        if !is_failing && let Err(error) = &result {
            tracing::warn!(%server, %error, "cannot send audit records to syslog; will retry");
        }
        is_failing = result.is_err();
        if !matches!(result, Ok(true)) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Sends the next batch of records, and returns whether more are waiting.
async fn forward_batch(
    archive: &AuditArchive,
    cluster: &ClusterHandle,
    clock: Clock,
    server: &DialAddress,
) -> io::Result<bool> {
    let state = cluster.state();
    let (after, head) = (state.audit().forwarded(), state.audit().head().sequence);
    if !cluster.status().is_leader() || after >= head {
        return Ok(false);
    }
    let reader = AuditReader { archive: archive.clone(), log: state.audit().clone() };
    let hostname = state.cluster().map(|cluster| cluster.name.to_string());
    let (messages, through) =
        run_blocking(move || format_batch(&reader, hostname.as_deref())).await?;
    timeout(SEND_TIMEOUT, send(server, &messages)).await??;
    let command = Command::Audit(AuditCommand::Forwarded { through });
    let envelope = Envelope::system(clock.timestamp(), command);
    let written = cluster.propose(envelope).await.map_err(io::Error::other)?;
    cluster.state_after(written.index).await.map_err(io::Error::other)?;
    Ok(through < head)
}

/// Returns the messages of the next batch, and the sequence number of its last record.
pub(super) fn format_batch(
    reader: &AuditReader,
    hostname: Option<&str>,
) -> io::Result<(Vec<u8>, u64)> {
    let (facility, app_name) = (Facility::Authpriv, Some("novacron"));
    let formatter = Config { facility, hostname, app_name, proc_id: None }.into_formatter();
    let after = reader.log.forwarded();
    let start = reader.blocks_after(after).start;
    let mut out = Vec::new();
    for number in start..start + BATCH_BLOCKS {
        let records = match reader.block(number) {
            Err(error) if reader.archive.is_lost(number) => {
                tracing::error!(%error, "syslog skips audit records that no member has");
                continue;
            }
            records => records.map_err(io::Error::other)?,
        };
        for record in records.iter().filter(|record| record.sequence > after) {
            let severity = match record.result {
                AuditResult::Success => Severity::Info,
                AuditResult::Failed => Severity::Notice,
                AuditResult::Denied => Severity::Warning,
            };
            // JSON escapes newlines, so a client's text cannot start another message. Passing it as
            // bytes omits the byte order mark, which JSON parsers reject.
            let json = serde_json::to_vec(record)?;
            let (at, message) = (record.at.to_string(), Msg::NonUnicodeBytes(&json));
            formatter.write_without_data(&mut out, severity, at, message, Some("audit"))?;
            out.push(b'\n');
        }
    }
    Ok((out, reader.log.head().sequence.min((start + BATCH_BLOCKS) * BLOCK_RECORDS)))
}

async fn send(server: &DialAddress, messages: &[u8]) -> io::Result<()> {
    let mut stream = TcpStream::connect(server.to_string()).await?;
    stream.write_all(messages).await?;
    // Syslog has no acknowledgements. Wait for the server to close the connection instead, which it
    // does after reading to the end.
    stream.shutdown().await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
