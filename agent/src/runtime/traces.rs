//! Spans of the VM tasks that a traced request caused, and their upload to a member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::{TaskOutcome, VmTask};
use novacron_daemon::trace::{self, SpanBatches};
use novacron_protocol::VmId;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::telemetry::TelemetryRequest;
use novacron_protocol::wire::telemetry::trace::{TraceParent, VmTrace};
use novacron_transport::Links;
use tracing::Span;

/// Tasks that start later than this after a request, such as the restart of a crashed guest, are
/// not part of its trace. Equals the default timeout of an operation.
const TRACE_TTL: Duration = Duration::from_secs(15 * 60);

/// The traces of this host's VMs. They are not journaled, so a restart ends them.
#[derive(Debug, Default)]
pub(super) struct TaskTraces {
    requests: Vec<VmTrace>,
    expires_at: Duration,
    running: BTreeMap<VmId, Span>,
}

impl TaskTraces {
    /// Replaces the list of traced requests with the leader's latest.
    pub(super) fn replace(&mut self, now: Duration, requests: Vec<VmTrace>) {
        (self.requests, self.expires_at) = (requests, now + TRACE_TTL);
    }

    /// Starts the span of `task`, which is disabled unless a traced request caused the task.
    pub(super) fn begin(&mut self, now: Duration, vm: &DesiredVm, task: &VmTask) -> Span {
        let span = trace::resume(format_args!("task {}", task.as_str()), self.parent(now, vm));
        trace::set(&span, "novacron.vm.id", vm.id);
        trace::set(&span, "novacron.vm.name", &vm.name);
        self.running.insert(vm.id, span.clone());
        span
    }

    /// Records the outcome of the VM's task. The task's span ends when the result is dropped.
    pub(super) fn finish(&mut self, vm: VmId, outcome: &TaskOutcome) -> Span {
        let span = self.running.remove(&vm).unwrap_or_else(Span::none);
        match outcome {
            TaskOutcome::Done
            | TaskOutcome::Skipped
            | TaskOutcome::Reverted(_)
            | TaskOutcome::Abandoned => {}
            TaskOutcome::Rejected(why)
            | TaskOutcome::DisksMissing { reason: why, .. }
            | TaskOutcome::Unavailable(why) => trace::fail(&span, why),
            TaskOutcome::NotFound => trace::fail(&span, "the domain does not exist"),
            TaskOutcome::Unreachable => trace::fail(&span, "the hypervisor did not respond"),
        }
        span
    }

    fn parent(&self, now: Duration, vm: &DesiredVm) -> Option<TraceParent> {
        let request = self.requests.iter().find(|request| request.vm == vm.id)?;
        (request.revision == vm.revision && now < self.expires_at).then_some(request.parent)
    }
}

/// Sends each batch of spans to the first connected member that has a collector. A failed upload is
/// not repeated, because the collector may have received it.
pub(super) async fn upload(mut batches: SpanBatches, links: Arc<Links>) {
    while let Some(batch) = batches.recv().await {
        let request = CallRequest::Telemetry(TelemetryRequest::Spans(batch));
        for (member, session) in links.sessions() {
            match session.call(TrafficClass::Telemetry, &request).await {
                Ok((CallResponse::Rejected(CallRejection::NotFound(_)), _)) => continue,
                Ok(_) => {}
                Err(error) => tracing::debug!(%member, %error, "cannot send spans"),
            }
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::desired_vm;

    #[test]
    fn trace_covers_one_revision_of_one_vm_until_it_expires() {
        let (vm, now) = (desired_vm(1), Duration::from_secs(5));
        let parent = TraceParent { trace_id: [1; 16], span_id: [2; 8] };
        let mut traces = TaskTraces::default();
        traces.replace(now, vec![VmTrace { vm: vm.id, revision: vm.revision, parent }]);
        assert_eq!(traces.parent(now, &vm), Some(parent));
        assert_eq!(traces.parent(now + TRACE_TTL, &vm), None);
        assert_eq!(traces.parent(now, &desired_vm(2)), None);
        assert_eq!(traces.parent(now, &DesiredVm { revision: vm.revision.next(), ..vm }), None);
    }
}
