//! The API calls of the benchmarks.

use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result};
use novacron_api::Page;
use novacron_api::cluster::ClusterView;
use novacron_api::event::EventView;
use novacron_api::host::CordonHost;
use novacron_api::image::ImageView;
use novacron_api::member::{LeadershipTransferred, MemberRole, MemberView, TransferLeadership};
use novacron_api::token::{CreateToken, TokenCreated};
use novacron_api::vm::{CreateVm, StartChoice, VmAccepted};
use novacron_client::{ApiRequest, BearerToken, Client, trusted_roots};
use novacron_protocol::metrics::QueryResult;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{ByteCount, ImageId, Labels, MemberId, Millis, OperationId, VcpuCount};
use serde::Deserialize;

const COMPACTION_TIMEOUT: Duration = Duration::from_secs(600);

/// Admin API client that addresses members by index.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    /// One client per member, without retries.
    members: Arc<[Client]>,
}

/// API credentials, read from the CLI configuration file that `novacron-controlplane init` writes.
#[derive(Deserialize)]
struct ContextFile {
    token: String,
    ca_pem: String,
}

/// Completion of an operation, timestamped when its event was received.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperationEnd {
    pub(crate) operation: OperationId,
    pub(crate) at: Instant,
    pub(crate) outcome: OperationResult,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationResult {
    Done,
    Failed,
}

impl Api {
    /// Creates a client for the members at `addresses`, using the credentials in `context`.
    pub(crate) fn new(context: &Path, addresses: impl Iterator<Item = String>) -> Result<Self> {
        let text = fs::read_to_string(context).with_context(|| context.display().to_string())?;
        let context: ContextFile = toml::from_str(&text).context("read the admin's context")?;
        let roots = trusted_roots(Some(&context.ca_pem)).context("parse the CA")?;
        let token = BearerToken::parse(&context.token).context("parse the token")?;
        let connect = |address| {
            let endpoint = format!("https://{address}").parse().map_err(anyhow::Error::msg)?;
            let client = Client::new(vec![endpoint], roots.clone(), token.clone());
            Ok(client.with_retry_timeout(Duration::ZERO))
        };
        let members = addresses.map(connect).collect::<Result<_>>()?;
        Ok(Self { members })
    }

    pub(crate) fn member(&self, at: usize) -> &Client {
        &self.members[at]
    }

    /// Reads the cluster status from the local state of member `at`.
    pub(crate) fn cluster(&self, at: usize) -> Result<ClusterView> {
        Ok(self.members[at].get("/cluster?consistency=stale")?.view)
    }

    /// Sends a GET for `target`, such as `/vms`, to the first member.
    pub(crate) fn get<T: serde::de::DeserializeOwned>(&self, target: &str) -> Result<T> {
        Ok(self.members[0].get(target)?.view)
    }

    /// Like [`Self::get`], for a POST.
    pub(crate) fn post(&self, target: &str, body: &serde_json::Value) -> Result<serde_json::Value> {
        Ok(self.members[0].post(target, body)?.view)
    }

    /// Counts the voting members.
    pub(crate) fn voters(&self) -> Result<usize> {
        let page: Page<MemberView> = self.get("/members")?;
        Ok(page.items.iter().filter(|member| member.role == MemberRole::Voter).count())
    }

    /// Returns the members' ids in the order in which they joined.
    pub(crate) fn member_ids(&self) -> Result<Vec<MemberId>> {
        let page: Page<MemberView> = self.get("/members")?;
        let mut ids: Vec<MemberId> = page.items.iter().map(|member| member.meta.id).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Queries the metrics history with URL-encoded `parameters`.
    pub(crate) fn query_metrics(&self, parameters: &str) -> Result<QueryResult> {
        self.get(&format!("/metrics/query?{parameters}"))
    }

    /// Compresses all recent samples of member `at` into blocks.
    pub(crate) fn compact_metrics(&self, at: usize) -> Result<()> {
        let request = ApiRequest::post_empty("/metrics/compact").extend_timeout(COMPACTION_TIMEOUT);
        Ok(self.members[at].execute(&request).map(drop)?)
    }

    pub(crate) fn image(&self, name: &str) -> Result<ImageId> {
        let page: Page<ImageView> = self.get("/images")?;
        let found = page.items.iter().find(|image| image.meta.name.as_str() == name);
        Ok(found.with_context(|| format!("no image {name}"))?.meta.id)
    }

    pub(crate) fn token(&self, role: JoinRole, uses: u32) -> Result<String> {
        let request = CreateToken { uses, ..CreateToken::new(role, Millis(3_600_000)) };
        Ok(self.members[0].post::<TokenCreated>("/tokens", &request)?.view.text)
    }

    /// Creates and starts a small VM through member `at`. Returns the operation ID.
    pub(crate) fn create_vm(&self, at: usize, name: &str, image: ImageId) -> Result<OperationId> {
        let request = CreateVm {
            name: name.parse().context("name a VM")?,
            spec: VmSpec::new(VcpuCount(1), ByteCount::mib(64), image),
            start: StartChoice::Start,
            labels: Labels::default(),
        };
        Ok(self.members[at].post::<VmAccepted>("/vms", &request)?.view.operation.meta.id)
    }

    /// Sends a small Raft write through control-plane member `at`, and waits for the response. The
    /// write cordons `host` if `number` is even, and uncordons it otherwise.
    pub(crate) fn write(&self, at: usize, host: &str, number: u64) -> Result<()> {
        let request = match number.is_multiple_of(2) {
            true => {
                let cordon = CordonHost { reason: format!("write {number}") };
                ApiRequest::post_json(&format!("/hosts/{host}/cordon"), &cordon)
            }
            false => ApiRequest::post_empty(&format!("/hosts/{host}/uncordon")),
        };
        Ok(self.members[at].execute(&request).map(drop)?)
    }

    /// Streams operation completions from member `at` until that member stops.
    pub(crate) fn follow_operations(&self, at: usize) -> Result<Receiver<OperationEnd>> {
        let stream =
            self.members[at].open(&ApiRequest::get("/events").accept("text/event-stream"))?.reader;
        let (ended_tx, ended_rx) = channel();
        thread::spawn(move || {
            for ended in operations_ended(stream) {
                if ended_tx.send(ended).is_err() {
                    return;
                }
            }
        });
        Ok(ended_rx)
    }

    /// Transfers leadership to another member.
    pub(crate) fn transfer_leadership(&self, at: usize) -> Result<LeadershipTransferred> {
        Ok(self.members[at].post("/cluster/leadership", &TransferLeadership::default())?.view)
    }

    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }
}

/// Parses operation completions from a stream of server-sent events.
fn operations_ended(stream: impl Read) -> impl Iterator<Item = OperationEnd> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let mut is_end = false;
    lines.filter_map(move |line| {
        if let Some(kind) = line.strip_prefix("event: ") {
            is_end = kind == "operation.ended";
        }
        let data = line.strip_prefix("data: ").filter(|_| is_end)?;
        let at = Instant::now();
        let event: EventView = serde_json::from_str(data).ok()?;
        let operation = event.object.id?.parse().ok()?;
        let outcome = if event.message.ends_with(" done") {
            OperationResult::Done
        } else {
            OperationResult::Failed
        };
        Some(OperationEnd { operation, at, outcome })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ends_of_operations_are_taken_from_a_stream() {
        let id = "0190a6e0-0000-7000-8000-000000000001";
        let event = |kind: &str, object: &str, message: &str| {
            format!(
                "event: {kind}\ndata: {{\"index\":7,\"ordinal\":0,\"at\":\"2026-01-01T00:00:00.000Z\",\
                 \"kind\":\"{kind}\",\"object\":{{\"kind\":\"{object}\",\"id\":\"{id}\"}},\
                 \"actor\":\"system\",\"message\":\"{message}\"}}\nid: 7\n\n"
            )
        };
        let stream = [
            event("vm.observed", "vm", "VM a is running"),
            ": alive\n\n".to_owned(),
            event("operation.ended", "operation", "create-vm done"),
            event("operation.ended", "operation", "create-vm failed: no host"),
        ];
        let ends: Vec<OperationEnd> = operations_ended(stream.concat().as_bytes()).collect();
        let outcomes: Vec<OperationResult> = ends.iter().map(|ended| ended.outcome).collect();
        assert_eq!(outcomes, [OperationResult::Done, OperationResult::Failed]);
        assert_eq!(ends[0].operation.to_string(), id);
    }
}
