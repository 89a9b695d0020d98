//! Measures the latency from a create request to a running VM under constant load.
//!
//! Timing starts at the request's scheduled send time. It ends when the client receives the
//! operation's completion event. The control plane sends that event once it has committed and
//! applied the agent's report that the VM is running. Both times come from the client's clock.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_protocol::OperationId;
use serde_json::json;

use super::ClusterBench;
use super::cluster::Cluster;
use crate::harness::api::{OperationEnd, OperationResult};
use crate::harness::load::{OpenLoop, TimedRequest};
use crate::harness::progress;
use crate::harness::samples::{Samples, ms};
use crate::harness::usage::BackgroundLoad;

/// The control-plane members to which the benchmark client connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Via {
    /// The client sends requests to all members in turn and receives events from a follower. This
    /// models a client that does not know the leader.
    Any,
    /// The client sends all requests to the leader and receives its events from the leader.
    Leader,
}

pub(super) fn run(bench: &mut ClusterBench) -> Result<()> {
    measure(bench, Via::Any)?;
    measure(bench, Via::Leader)
}

fn measure(bench: &mut ClusterBench, via: Via) -> Result<()> {
    let via_name = if via == Via::Any { "any" } else { "leader" };
    progress(&format!("create via {via_name}: starting 3 members and {HOSTS} hosts"));
    let cluster = Cluster::start(bench, &format!("create-{via_name}"), HOSTS)?;
    let leader = cluster.leader()?;
    let follower = (leader + 1) % cluster.api.count();
    let ended = cluster.api.follow_operations(if via == Via::Any { follower } else { leader })?;
    let create = |prefix: &str, number: usize| {
        let at = if via == Via::Any { number % cluster.api.count() } else { leader };
        cluster.api.create_vm(at, &format!("{prefix}-{number}"), cluster.image)
    };
    // Warm up to exclude connection setup and initial page faults.
    let warm_up = OpenLoop::lasting(RATE, WARM_UP).run(|number| create("warm", number));
    let warmed = collect(&ended, &warm_up)?.done;

    progress(&format!("create via {via_name}: {RATE} VMs/s for {:?}", bench.scale.create_for));
    let disturbance = BackgroundLoad::begin(&cluster.pids())?;
    let cpu_before = cpu_seconds(&cluster, None)?;
    let began = Instant::now();
    let creates =
        OpenLoop::lasting(RATE, bench.scale.create_for).run(|number| create("vm", number));
    let ends = collect(&ended, &creates)?;
    let took = began.elapsed().as_secs_f64();
    let background_cpu = disturbance.percent(&cluster.pids())?;
    let cpu = cpu_seconds(&cluster, Some(&cpu_before))?;

    let created = creates.iter().filter(|create| create.response.is_ok()).count();
    let running = cluster.api.cluster(leader)?.counts.vms_running as usize;
    let done = ends.done + warmed;
    ensure!(
        running >= done,
        "{done} create operations completed, but only {running} VMs are running"
    );
    let case = bench.case(json!({
        "name": "create", "via": via_name, "members": 3, "hosts": HOSTS, "per_second": RATE,
        "seconds": bench.scale.create_for.as_secs(),
    }));
    let mut section = bench.report.section("novacron", case);
    section.add_latency("create_to_running", &ends.from_due, Some(GOAL_MS));
    // Comparing the first and last third of the create requests shows whether latency grows with
    // the number of VMs.
    section.add("first_third_p99", ms(ends.first_third.percentile(99)), "ms");
    section.add("last_third_p99", ms(ends.last_third.percentile(99)), "ms");
    section.add_latency("accepted_to_running", &ends.from_accepted, Some(GOAL_MS));
    section.add_latency("accept", &accept_latency(&creates), None);
    section.add("creates", creates.len() as f64, "requests");
    section.add("refused", (creates.len() - created) as f64, "requests");
    section.add("not_running", (created - ends.done) as f64, "VMs");
    section.add("leader_cpu", cpu.leader * 100.0 / took, "% of a CPU");
    section.add("all_members_cpu", cpu.members * 100.0 / took, "% of a CPU");
    section.add("all_agents_cpu", cpu.agents * 100.0 / took, "% of a CPU");
    section.add("other_work", background_cpu, "% of machine");
    Ok(())
}

/// Latencies of the completed create operations.
struct CreateLatencies {
    from_due: Samples,
    /// Latencies of the first third of the VM create requests. Comparing them with the last third
    /// shows whether creation slows down as VMs accumulate.
    first_third: Samples,
    last_third: Samples,
    from_accepted: Samples,
    done: usize,
}

/// Waits for all accepted create operations to finish.
fn collect(
    ended: &Receiver<OperationEnd>,
    creates: &[TimedRequest<OperationId>],
) -> Result<CreateLatencies> {
    if let Some(error) = creates.iter().find_map(|create| create.response.as_ref().err()) {
        progress(&format!("a create was refused: {error:#}"));
    }
    let mut open: HashMap<OperationId, &TimedRequest<OperationId>> = creates
        .iter()
        .filter_map(|create| Some((*create.response.as_ref().ok()?, create)))
        .collect();
    let deadline = Instant::now() + END_WITHIN;
    let (mut from_due, mut from_accepted) = (Vec::new(), Vec::new());
    while !open.is_empty() {
        match ended.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(ended) => {
                let Some(create) = open.remove(&ended.operation) else { continue };
                if ended.outcome == OperationResult::Done {
                    from_due.push((create.due, ended.at.saturating_duration_since(create.due)));
                    // The completion event can arrive before the HTTP response that accepts the
                    // request; record zero latency in that case.
                    from_accepted.push(ended.at.saturating_duration_since(create.answered));
                }
            }
            Err(RecvTimeoutError::Timeout) => break,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(RecvTimeoutError::Disconnected).context("the event stream ended");
            }
        }
    }
    let done = from_due.len();
    from_due.sort_unstable();
    let latencies =
        |part: &[(Instant, Duration)]| part.iter().map(|(_, latency)| *latency).collect();
    Ok(CreateLatencies {
        from_due: latencies(&from_due),
        first_third: latencies(&from_due[..done / 3]),
        last_third: latencies(&from_due[done - done / 3..]),
        from_accepted: from_accepted.into_iter().collect(),
        done,
    })
}

fn accept_latency(creates: &[TimedRequest<OperationId>]) -> Samples {
    let accepted = creates.iter().filter(|create| create.response.is_ok());
    accepted.map(|create| create.answered.saturating_duration_since(create.due)).collect()
}

/// CPU seconds used by the leader, all members and all agents.
struct CpuSeconds {
    counters: Vec<crate::harness::usage::Cpu>,
    leader: f64,
    members: f64,
    agents: f64,
}

fn cpu_seconds(cluster: &Cluster, before: Option<&CpuSeconds>) -> Result<CpuSeconds> {
    let programs = cluster.members.iter().chain(&cluster.agents);
    let counters =
        programs.map(crate::harness::program::Program::cpu).collect::<Result<Vec<_>>>()?;
    let used: Vec<f64> = match before {
        Some(before) => counters
            .iter()
            .zip(&before.counters)
            .map(|(now, then)| now.seconds_since(*then))
            .collect(),
        None => vec![0.0; counters.len()],
    };
    let (members, agents) = used.split_at(cluster.members.len());
    let leader = members[cluster.leader()?];
    Ok(CpuSeconds { leader, members: members.iter().sum(), agents: agents.iter().sum(), counters })
}

const HOSTS: u32 = 10;
const RATE: u32 = 50;
const WARM_UP: Duration = Duration::from_secs(2);
/// Target p99 latency from request to running VM.
const GOAL_MS: f64 = 100.0;
/// Time to wait for VM creations after the last request. VMs that take longer are reported as not
/// running.
const END_WITHIN: Duration = Duration::from_secs(30);
