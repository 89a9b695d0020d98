//! Handler for `/metrics`: this member's metrics in the Prometheus text format.
//!
//! `docs/reference/metrics.md` is generated from the help texts here.

use std::collections::BTreeMap;
use std::{fmt, fs};

use axum::extract::State;
use axum::http::StatusCode;
use novacron_api::blueprint::DeploymentState;
use novacron_controlplane_core::constraints::dedicated;
use novacron_controlplane_core::constraints::rules::violations;
use novacron_controlplane_core::resources::backup::catalog::BackupSpec;
use novacron_controlplane_core::resources::blueprint::Blueprint;
use novacron_controlplane_core::resources::cluster::drill::DrillSpec;
use novacron_controlplane_core::resources::event::EventKind;
use novacron_controlplane_core::resources::federation::recovery::PlanMember;
use novacron_controlplane_core::resources::federation::reservation::ReservationSpec;
use novacron_controlplane_core::resources::pool::StoragePool;
use novacron_protocol::Name;
use novacron_protocol::backup::catalog::CoverageStatus;
use novacron_protocol::cluster::upgrade::UpgradeNodeState;
use novacron_protocol::federation::migration::ClusterMigrationPhase;
use novacron_protocol::federation::recovery::RecoveryState;
use novacron_protocol::group::{InstanceGroupSpec, InstanceHealth};
use novacron_protocol::host::Connectivity;
use novacron_protocol::import::batch::ImportState;
use novacron_protocol::metrics::alert::{AlertSeverity, ReceiverSpec};
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::storage::encryption::VmEncryption;
use novacron_protocol::storage::pool::PoolHealth;
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::vm::VmStatus;
use novacron_transport::SessionStats;
use procfs_core::FromRead as _;
use procfs_core::process::Stat;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeGaugeValue, EncodeMetric, prometheus_text,
};
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use strum::VariantArray as _;

use super::dwcp;
use crate::api::context::SharedApi;
use crate::api::http::ApiResponse;
use crate::api::v1::blueprint::state_of;
use crate::telemetry::export::error_counts;
use crate::threads::run_blocking;

/// Get this member's metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", operation_id = "metrics",
    responses((status = 200, description = "The metrics",
        body = String, content_type = "text/plain")))]
pub(crate) async fn scrape(State(api): State<SharedApi>) -> ApiResponse {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(MemberCollector(api)));
    run_blocking(move || {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        ApiResponse::bytes(StatusCode::OK, "text/plain; version=0.0.4", text.into_bytes())
    })
    .await
}

/// Reads the member's metrics at scrape time.
#[derive(Debug)]
struct MemberCollector(SharedApi);

impl Collector for MemberCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = MetricWriter(encoder);
        raft_metrics(&mut out, &self.0)?;
        cluster_metrics(&mut out, &self.0)?;
        event_metrics(&mut out, &self.0)?;
        group_metrics(&mut out, &self.0)?;
        network_metrics(&mut out, &self.0)?;
        backup_metrics(&mut out, &self.0)?;
        repository_metrics(&mut out, &self.0)?;
        schedule_metrics(&mut out, &self.0)?;
        blueprint_metrics(&mut out, &self.0)?;
        security_group_metrics(&mut out, &self.0)?;
        import_metrics(&mut out, &self.0)?;
        alert_metrics(&mut out, &self.0)?;
        rebalance_metrics(&mut out, &self.0)?;
        drill_metrics(&mut out, &self.0)?;
        cluster_migration_metrics(&mut out, &self.0)?;
        recovery_metrics(&mut out, &self.0)?;
        login_metrics(&mut out, &self.0)?;
        audit_metrics(&mut out, &self.0)?;
        storage_metrics(&mut out, &self.0)?;
        pool_metrics(&mut out, &self.0)?;
        trash_metrics(&mut out, &self.0)?;
        telemetry_metrics(&mut out, &self.0)?;
        export_metrics(&mut out, &self.0)?;
        process_metrics(&mut out)?;
        transport_metrics(&mut out, &self.0)
    }
}

fn raft_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let (status, raft) = (api.cluster.status(), api.cluster.raft_metrics());
    let (applied, committed) = (status.applied.0, status.committed.0);
    out.gauge("novacron_raft_term", "Current Raft term", status.term.0)?;
    out.gauge("novacron_raft_applied_index", "Index of the last applied log entry", applied)?;
    out.gauge("novacron_raft_committed_index", "Index of the last committed log entry", committed)?;
    let is_leader = u64::from(status.leader == Some(status.member));
    out.gauge("novacron_raft_leader", "1 if this member is the leader, otherwise 0", is_leader)?;
    let lag = committed.saturating_sub(applied);
    out.gauge("novacron_raft_apply_lag", "Log entries committed but not yet applied", lag)?;

    let help = "Time from proposing a command to applying it, on the leader";
    out.single("novacron_raft_commit_seconds", help, &raft.commits.0)?;
    out.single("novacron_raft_sync_seconds", "Duration of a WAL write and fsync", &raft.syncs.0)?;
    let help = "Time to encode and save a snapshot in the background";
    out.single("novacron_raft_snapshot_seconds", help, &raft.snapshots.0)?;
    let help = "Time for which starting or finishing a snapshot blocked the Raft thread";
    out.single("novacron_raft_snapshot_pause_seconds", help, &raft.snapshot_pauses.0)?;
    let age = raft.snapshot_at_s().map(|at| api.cluster.uptime().as_secs().saturating_sub(at));
    let help = "Age of the latest snapshot; absent until this process has created one";
    out.family("novacron_raft_snapshot_age_seconds", help, age.map(|s| ([], ConstGauge::new(s))))?;

    let tasks = api.tasks.views().into_iter().map(|task| {
        ([("task", task.name)], ConstGauge::new(task.failing_for_ms.map_or(0, |ms| ms.0 / 1_000)))
    });
    let help = "Time for which each pass of a background `task` has failed; only on the leader";
    out.family("novacron_leader_task_failing_seconds", help, tasks)?;

    out.single("novacron_raft_elections", "Elections started by this member", &raft.elections)?;
    out.single("novacron_raft_leader_changes", "Leader changes observed", &raft.leader_changes)?;
    let help = "Proposals and reads rejected because too many were pending";
    out.single("novacron_raft_refused", help, &raft.rejected)
}

fn cluster_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    use Connectivity::{Connected, Disconnected, Down, Joining};
    let state = api.cluster.state();
    let hosts = state.hosts().map(|host| host.status.connectivity);
    let hosts = count_by("connectivity", [Joining, Connected, Disconnected, Down], hosts);
    out.family("novacron_hosts", "Number of hosts, by `connectivity`", hosts)?;
    let vms = state.vms().map(|vm| vm.display_status(&state.observed(vm)));
    out.family("novacron_vms", "Number of VMs, by `state`", count_by("state", VmStatus::ALL, vms))?;
    let help = "Hard placement rules and taints that VMs break on their current hosts";
    out.gauge("novacron_placement_violations", help, violations(&state).len())?;
    let generation = u64::from(api.authority.current().trust().epoch.generation);
    out.gauge("novacron_ca_generation", "Number of the newest cluster CA", generation)?;
    let help = "Nodes that have not completed the current phase of a CA rotation";
    out.gauge("novacron_ca_rotation_waiting", help, api.authority.waiting_for(&state).len())?;
    let help = "Number of projects whose usage has reached one of their quotas";
    out.gauge("novacron_projects_at_quota", help, state.projects_at_quota())?;
    let help = "HA VMs that have no standby host although N+1 capacity is enabled";
    out.gauge(
        "novacron_ha_vms_unreserved",
        help,
        if state.keeps_reserve() { state.failover_reserve().unreserved_count() } else { 0 },
    )?;
    let help = "HA VMs that would not restart by themselves if their host failed now";
    let unprotected = state.vms().filter(|vm| state.why_unprotected(vm).is_some());
    out.gauge("novacron_ha_vms_unprotected", help, unprotected.count())?;
    let help = "VMs that a policy requires to be encrypted, and that still have unencrypted files";
    let pending = state.vms().filter(|vm| state.encryption_of(vm) == Some(VmEncryption::Pending));
    out.gauge("novacron_vms_encryption_pending", help, pending.count())?;
    let help = "Connected hosts that keep their HA VMs off for lack of a lease";
    let hosts = state.hosts().filter(|host| host.is_connected() && host.status.lease.lacks_lease);
    out.gauge("novacron_hosts_without_lease", help, hosts.count())?;
    let cost = state.usage_ledger().hourly_cost().micros() as f64 / 1e6;
    out.gauge("novacron_cost_per_hour", "Price of all placed VMs for one hour", cost)?;
    let reserved = state.store::<ReservationSpec>().len();
    out.gauge("novacron_reservations", "Number of reservations for future VMs", reserved)?;
    let links = state.peer_clusters().map(|peer| {
        ([("peer", peer.meta.name.to_string())], api.federation.links.status(peer.meta.id))
    });
    let links = Vec::from_iter(links);
    let up = links.iter().map(|(key, it)| (key.clone(), ConstGauge::new(u64::from(it.reachable))));
    out.family("novacron_peer_reachable", "1 if this member reaches the `peer`, otherwise 0", up)?;
    let rtts = links
        .into_iter()
        .filter_map(|(key, it)| Some((key, ConstGauge::new(it.rtt?.as_secs_f64()))));
    out.family("novacron_peer_rtt_seconds", "Round-trip time to each reachable `peer`", rtts)?;
    let ages = state.peer_clusters().filter_map(|peer| {
        let age = api.federation.summaries.get(peer.meta.id)?.at.elapsed();
        Some(([("peer", peer.meta.name.to_string())], ConstGauge::new(age.as_secs())))
    });
    let help = "Time since this member last read the summary of each `peer`";
    out.family("novacron_peer_summary_age_seconds", help, ages)?;
    out.gauge("novacron_vms_preempted", "Number of preempted VMs", state.preempted().count())?;
    let mut free = std::collections::BTreeMap::<String, u64>::new();
    let connected = state.hosts().filter(|host| host.is_connected());
    for pool in connected.flat_map(|host| dedicated::pools(&state, host)) {
        *free.entry(pool.resource).or_default() += pool.free;
    }
    let free = free.into_iter().map(|(name, free)| ([("resource", name)], ConstGauge::new(free)));
    let help = "Free dedicated CPUs, hugepages and devices on connected hosts, by `resource`";
    out.family("novacron_dedicated_free", help, free)?;
    let nodes = state.open_upgrade().into_iter().flat_map(|it| &it.nodes).map(|node| node.state);
    let nodes = count_by("state", UpgradeNodeState::VARIANTS.iter().copied(), nodes);
    out.family("novacron_upgrade_nodes", "Nodes of the upgrade in progress, by `state`", nodes)?;
    let help = "Machines that have recently asked this member to be claimed";
    out.gauge("novacron_unclaimed_hosts", help, api.waiting.list().len())?;
    let systems =
        || state.hosts().filter_map(|host| host.status.inventory.as_ref()?.system.as_ref());
    let outdated = systems().filter(|it| it.updates > 0 || it.needs_reboot).count();
    out.gauge(
        "novacron_hosts_outdated",
        "Hosts with pending system updates or a pending reboot",
        outdated,
    )?;
    let insecure = systems().filter(|it| it.security_updates > 0).count();
    out.gauge("novacron_hosts_security_updates", "Hosts with pending security updates", insecure)?;
    let open = state.open_operations().count();
    out.gauge("novacron_operations_open", "Number of unfinished operations", open)?;
    let ended = state.events().operation_totals().map(|(kind, result, count)| {
        ([("kind", kind.to_string()), ("result", result.to_owned())], ConstCounter::new(count))
    });
    let help = "Operations that ended since the cluster was created, by `kind` and `result`";
    out.family("novacron_operations", help, ended)?;
    let help = "Number of data keys; more than 1 during a key rotation";
    out.gauge("novacron_data_keys", help, state.data_keys().count())?;
    let locked = state.data_keys().filter(|key| !api.keyring.is_unlocked(key)).count();
    out.gauge("novacron_data_keys_locked", "Data keys that this member cannot unwrap", locked)?;

    let sample = |(class, count)| ([("status", format!("{class}xx"))], ConstCounter::new(count));
    let requests = api.requests.iter().map(sample);
    out.family("novacron_api_requests", "API responses, by HTTP `status` class", requests)?;
    let latencies = api.requests.latencies().into_iter().map(|(method, route, histogram)| {
        ([("method", method.to_owned()), ("route", route)], histogram)
    });
    let help = "Time until the start of an API response, by `method` and `route`";
    out.family("novacron_api_request_seconds", help, latencies)?;
    let help = "Requests refused by a rate or concurrency limit";
    out.single("novacron_api_throttled", help, &ConstCounter::new(api.limits.refusals()))?;
    let help = "Requests denied by authentication or authorization";
    out.single("novacron_api_refusals", help, &ConstCounter::new(api.auditor.denials()))
}

fn network_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let (mut hosts, mut assigned, mut sizes) = (Vec::new(), Vec::new(), Vec::new());
    for network in state.networks() {
        let status = state.network_status(network);
        let sample = |key: &'static str, value: String, count: u64| {
            ([("network", network.meta.name.to_string()), (key, value)], ConstGauge::new(count))
        };
        hosts.push(sample("state", "ready".to_owned(), status.hosts_ready.into()));
        hosts.push(sample("state", "pending".to_owned(), status.hosts_pending.into()));
        hosts.push(sample("state", "failed".to_owned(), status.hosts_failed.into()));
        for subnet in status.subnets {
            assigned.push(sample("subnet", subnet.cidr.to_string(), subnet.assigned));
            sizes.push(sample("subnet", subnet.cidr.to_string(), subnet.size.into()));
        }
    }
    let help = "Connected hosts of each managed `network`, by `state`";
    out.family("novacron_network_hosts", help, hosts)?;
    let help = "Addresses that VMs have, by `network` and `subnet`";
    out.family("novacron_network_addresses_assigned", help, assigned)?;
    let help = "Addresses that VMs can have, by `network` and `subnet`";
    out.family("novacron_network_addresses", help, sizes)
}

fn rebalance_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let rebalancer = state.rebalancer();
    let help = "Migrations that the rebalancer started since the cluster was created";
    out.single("novacron_rebalance_moves", help, &ConstCounter::new(rebalancer.moves_total))?;
    let help = "Estimated size of the migrations that the rebalancer started";
    out.single("novacron_rebalance_bytes", help, &ConstCounter::new(rebalancer.bytes_total.0))?;
    let queued = rebalancer.plan.as_ref().map_or(0, |plan| plan.moves.len() - plan.started);
    out.gauge("novacron_rebalance_queued", "Planned migrations that have not started", queued)
}

fn cluster_migration_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let phases = state.cluster_moves().map(|(_, moving)| moving.phase.kind());
    let counts = count_by("phase", ClusterMigrationPhase::ALL.iter().copied(), phases);
    let help = "VMs that are migrating to or from other clusters, by `phase`";
    out.family("novacron_cluster_migrations", help, counts)?;
    let help = "Migrations between clusters that cannot end without an operator";
    out.gauge("novacron_cluster_migrations_in_doubt", help, state.moves_in_doubt().len())
}

fn drill_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let (state, now) = (api.cluster.state(), api.clock.timestamp());
    let running = state.store::<DrillSpec>().iter().filter(|it| it.is_running(now)).count();
    out.gauge("novacron_drills_running", "1 while a failure drill is in progress", running)
}

fn backup_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let (state, now) = (api.cluster.state(), api.clock.timestamp());
    let count = state.store::<BackupSpec>().len();
    out.gauge("novacron_backups", "Number of VM backups in the catalog", count)?;
    let mode = usize::from(state.recovery_mode().is_some());
    out.gauge("novacron_recovery_mode", "1 from a restore until an admin accepts it", mode)?;
    let vms = state.vms().map(|vm| state.backup_coverage(vm, now));
    let vms = count_by("status", CoverageStatus::VARIANTS.iter().copied(), vms);
    out.family("novacron_backup_coverage_vms", "Number of VMs, by backup `status`", vms)
}

fn alert_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let all = [AlertSeverity::Info, AlertSeverity::Warning, AlertSeverity::Critical];
    let alerts = count_by("severity", all, state.alerts().map(|firing| firing.alert.severity));
    out.family("novacron_alerts", "Number of firing alerts, by `severity`", alerts)?;
    let outboxes = state.store::<ReceiverSpec>().iter().map(|it| state.alert_outbox(it.meta.id));
    let pending: usize = outboxes.flatten().map(|outbox| outbox.pending.len()).sum();
    out.gauge("novacron_alert_notifications_pending", "Notifications that await delivery", pending)
}

fn event_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let mut total = |name, kind, subject: &str| {
        let help = format!("{subject}, since the cluster was created");
        out.single(name, &help, &ConstCounter::new(state.events().total(kind)))
    };
    let subject = "Stops and restarts that forced the guest off after its timeout";
    total("novacron_vm_forced_stops", EventKind::VmForcedOff, subject)?;
    let subject = "Old copies and replicas of VMs whose disks were kept";
    total("novacron_vm_disks_kept", EventKind::VmDisksKept, subject)?;
    total("novacron_backups_completed", EventKind::BackupCompleted, "Completed VM backups")?;
    total("novacron_backups_failed", EventKind::BackupFailed, "Failed VM backups")?;
    total("novacron_backups_damaged", EventKind::BackupDamaged, "VM backups found damaged")?;
    total("novacron_vm_preemptions", EventKind::VmPreempted, "Preemptions of VMs")?;
    total("novacron_vm_restores", EventKind::VmRestored, "Completed restores of VMs")?;
    total("novacron_vm_restore_failures", EventKind::VmRestoreFailed, "Failed restores of VMs")?;
    total("novacron_boot_tests_passed", EventKind::BootTestPassed, "Passed boot tests of backups")?;
    total("novacron_boot_tests_failed", EventKind::BootTestFailed, "Failed boot tests of backups")?;
    let subject = "Expired host certificates that were replaced";
    total("novacron_host_reenrolments", EventKind::HostReenrolled, subject)
}

fn group_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let groups = state.store::<InstanceGroupSpec>();
    let blocked = groups.iter().filter(|group| group.status.problem.is_some()).count();
    let help = "Instance groups that cannot create or remove an instance";
    out.gauge("novacron_groups_blocked", help, blocked)?;
    let desired: u64 = groups.iter().map(|group| u64::from(group.desired_size())).sum();
    out.gauge("novacron_group_instances_desired", "Total size of all instance groups", desired)?;
    let health = groups.iter().flat_map(|group| state.group_instances(group)).map(|it| it.health);
    let counts = count_by("health", InstanceHealth::VARIANTS.iter().copied(), health);
    out.family("novacron_group_instances", "VMs in instance groups, by `health`", counts)?;
    let help = "Changes of size by autoscaling, since the cluster was created";
    let scalings = ConstCounter::new(state.events().total(EventKind::GroupScaled));
    out.single("novacron_group_scalings", help, &scalings)
}

fn recovery_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let (state, now) = (api.cluster.state(), api.clock.timestamp());
    let states = state.recovery_plans().map(|plan| state.recovery_state(plan));
    let states = count_by("state", RecoveryState::VARIANTS.iter().copied(), states);
    out.family("novacron_recovery_plans", "Number of recovery plans, by `state`", states)?;
    let ages = state.recovery_plans().filter_map(|plan| {
        let times = plan.status.members.iter().map(PlanMember::replica_at);
        let oldest = times.map(|at| at.unwrap_or(plan.meta.created_at)).min()?;
        let labels =
            [("project", plan.meta.project.to_string()), ("plan", plan.meta.name.to_string())];
        Some((labels, ConstGauge::new(now.0.saturating_sub(oldest.0) / 1_000)))
    });
    let help = "Age of the oldest replica of a recovery plan, or of the plan while a VM has none, by \
        `project` and `plan`";
    out.family("novacron_recovery_replica_age_seconds", help, ages)?;
    let help = "Failovers and failbacks to this cluster, since the cluster was created";
    let takeovers = ConstCounter::new(state.events().total(EventKind::RecoveryTakenOver));
    out.single("novacron_recovery_takeovers", help, &takeovers)
}

fn repository_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let (mut stored, mut failed, mut finished) = (Vec::new(), Vec::new(), Vec::new());
    for repository in state.repositories() {
        let name = ("repository", repository.meta.name.to_string());
        stored.extend(repository.status.stored.map(|it| ([name.clone()], ConstGauge::new(it.0))));
        for (task, result) in &repository.status.results {
            let labels = [name.clone(), ("task", task.clone())];
            failed.push((labels.clone(), ConstGauge::new(u64::from(result.failed))));
            finished.push((labels, ConstGauge::new(result.at.0 / 1_000)));
        }
    }
    let help = "Size of the backup data after the last prune, by `repository`";
    out.family("novacron_repository_stored_bytes", help, stored)?;
    let help = "1 if the last maintenance failed, otherwise 0, by `repository` and `task`";
    out.family("novacron_repository_task_failed", help, failed)?;
    let help = "Unix time at which the last maintenance ended, by `repository` and `task`";
    out.family("novacron_repository_task_timestamp_seconds", help, finished)
}

fn schedule_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let activities = || state.schedules().map(|(_, activity)| activity);
    let blocked = activities().filter(|it| it.review.problem.is_some()).count();
    let help = "Schedules that lack a permission or their repository";
    out.gauge("novacron_schedules_blocked", help, blocked)?;
    let failing = activities().filter(|it| it.has_failed()).count();
    let help = "Schedules whose latest run failed or was missed";
    out.gauge("novacron_schedules_failing", help, failing)?;
    let totals = [
        ("succeeded", activities().map(|it| it.totals.succeeded).sum::<u64>()),
        ("failed", activities().map(|it| it.totals.failed).sum()),
        ("missed", activities().map(|it| it.totals.missed).sum()),
        ("skipped", activities().map(|it| it.totals.skipped).sum()),
    ];
    let runs = totals.map(|(state, sum)| ([("state", state.to_owned())], ConstGauge::new(sum)));
    let help = "Finished runs of the existing schedules, by `state`";
    out.family("novacron_schedule_runs", help, runs)
}

fn blueprint_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let (state, now) = (api.cluster.state(), api.clock.timestamp());
    let sites = state.blueprints().flat_map(|blueprint| {
        let deployments = state.deployments_of(blueprint.meta.id);
        let states = Vec::from_iter(deployments.map(|it| state_of(&state, blueprint, it, now)));
        DeploymentState::VARIANTS.iter().map(move |wanted| {
            let labels =
                [("blueprint", blueprint.meta.name.to_string()), ("state", wanted.to_string())];
            (labels, ConstGauge::new(states.iter().filter(|it| *it == wanted).count() as u64))
        })
    });
    out.family("novacron_blueprint_sites", "Sites of a `blueprint`, by `state`", sites)?;
    let revisions = state.blueprints().map(|Blueprint { meta, status, .. }| {
        let labels = [("blueprint", meta.name.to_string()), ("phase", status.phase.to_string())];
        (labels, ConstGauge::new(u64::from(status.latest)))
    });
    let help = "Latest revision of a `blueprint`, with the `phase` of its rollout";
    out.family("novacron_blueprint_revision", help, revisions)?;
    let failing = state.git_sources().map(|source| {
        (
            [("source", source.meta.name.to_string())],
            ConstGauge::new(u64::from(source.status.error.is_some())),
        )
    });
    out.family(
        "novacron_git_source_failing",
        "1 if the last sync of a Git `source` has failed",
        failing,
    )
}

fn import_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let counts = ImportState::VARIANTS.iter().map(|wanted| {
        let entries = state.import_batches().flat_map(|batch| &batch.status.entries);
        let count = entries.filter(|entry| entry.state == *wanted).count();
        ([("state", wanted.to_string())], ConstGauge::new(count as u64))
    });
    out.family("novacron_import_vms", "VMs of import batches, by `state`", counts)
}

fn security_group_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let groups = state.store::<SecurityGroupSpec>();
    out.gauge("novacron_security_groups", "Number of security groups", groups.len())?;
    let incomplete = groups.iter().filter(|it| !state.security_group_warnings(it).is_empty());
    let help = "Security groups that select an unfiltered NIC or match too many addresses";
    out.gauge("novacron_security_groups_incomplete", help, incomplete.count())
}

fn login_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let (state, now) = (api.cluster.state(), api.clock.timestamp());
    let logins = state.users().flat_map(|user| state.logins_of(user.meta.id));
    let active = logins.filter(|login| now < login.spec.expires_at).count();
    out.gauge("novacron_logins_active", "Number of unexpired logins in the cluster", active)?;
    let attempts = api.logins.iter().map(|(method, result, count)| {
        ([("method", method.to_owned()), ("result", result.to_owned())], ConstCounter::new(count))
    });
    let help = "Attempts to log in or refresh a login, by `method` and `result`";
    out.family("novacron_login_attempts", help, attempts)
}

fn audit_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let log = state.audit();
    let help = "Audit records since the cluster was created";
    out.single("novacron_audit_records", help, &ConstCounter::new(log.head().sequence))?;
    let help = "Sequence number of the last audit record sent to syslog";
    out.gauge("novacron_audit_forwarded_sequence", help, log.forwarded())?;
    let help = "Audit records in the Raft state; API writes are refused at 250,000";
    out.gauge("novacron_audit_records_unarchived", help, log.tail_len())?;
    let help = "Blocks of audit records that this member has yet to fetch from the others";
    out.gauge("novacron_audit_blocks_missing", help, api.audit.missing_blocks())?;
    let help = "Requests in a flood that the audit log only counted";
    out.single("novacron_audit_omitted", help, &ConstCounter::new(api.auditor.omitted()))
}

fn storage_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let volumes = state.volumes();
    let help = "Number of unattached volumes, including disks kept after a failover";
    out.gauge("novacron_volumes", help, volumes.len())?;
    let bytes: f64 = volumes.values().map(|(_, volume)| volume.size.0 as f64).sum();
    out.gauge("novacron_volumes_bytes", "Virtual size of all unattached volumes", bytes)?;
    let sites = state.hosts().filter_map(|host| {
        let site = host.site()?.to_owned();
        Some(([("peer", host.meta.name.to_string()), ("site", site)], ConstGauge::new(1_i64)))
    });
    let help = "1 for each host (`peer`) in a `site`; join it with the `bulk` class of \
                `dwcp_sent_bytes_total` for the image bytes sent to a site";
    out.family("novacron_host_site", help, sites)
}

fn trash_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let kinds = state.trash().entries().map(|entry| entry.kind);
    let counts = count_by("kind", TrashKind::VARIANTS.iter().copied(), kinds);
    out.family("novacron_trash_entries", "Entries in the trash, by `kind`", counts)?;
    let sizes = TrashKind::VARIANTS.iter().map(|kind| {
        let entries = state.trash().entries().filter(|entry| entry.kind == *kind);
        (
            [("kind", kind.to_string())],
            ConstGauge::new(entries.fold(0.0, |sum, it| sum + it.size().0 as f64)),
        )
    });
    out.family("novacron_trash_bytes", "Space that the trash takes, by `kind`", sizes)
}

fn pool_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let gauges = |value: &dyn Fn(&StoragePool) -> Option<u64>| -> Vec<_> {
        let gauge = |pool: &StoragePool| {
            Some(([("pool", pool.meta.name.to_string())], ConstGauge::new(value(pool)? as f64)))
        };
        state.pools().filter_map(gauge).collect()
    };
    let capacity = gauges(&|pool| Some(state.pool_capacity(pool).0));
    out.family("novacron_pool_capacity_bytes", "Space for disks in a storage `pool`", capacity)?;
    let allocated = gauges(&|pool| Some(state.pool_allocated(pool).0));
    let help = "Virtual size of the disks and volumes in a `pool`";
    out.family("novacron_pool_allocated_bytes", help, allocated)?;
    let free = gauges(&|pool| Some(pool.status.space?.free.0));
    out.family("novacron_pool_free_bytes", "Unused space in a shared `pool`", free)?;
    let ready = gauges(&|pool| Some(state.pool_hosts(pool, PoolHealth::Ready).count() as u64));
    out.family("novacron_pool_hosts_ready", "Connected hosts that can use a `pool`", ready)?;
    let failing = gauges(&|pool| Some(state.failing_hosts(pool).count() as u64));
    out.family("novacron_pool_hosts_failing", "Connected hosts that cannot use a `pool`", failing)?;
    let removals = gauges(&|pool| Some(pool.status.removals.len() as u64));
    let help = "Deleted VMs whose disks are still in a `pool`";
    out.family("novacron_pool_pending_removals", help, removals)
}

fn telemetry_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let stats = api.telemetry.store.stats();
    out.gauge("novacron_telemetry_disk_bytes", "Size of the metric history", stats.disk_bytes)?;
    out.gauge("novacron_telemetry_series", "Number of series in the history", stats.series)?;
    out.gauge("novacron_telemetry_samples", "Number of samples in the history", stats.samples)?;
    let forecasts = api.cluster.status().ready.then(|| api.queries.forecasts().len());
    let help = "Number of VMs that have a forecast; reported only by the leader";
    out.family("novacron_forecast_vms", help, forecasts.map(|vms| ([], ConstGauge::new(vms))))?;
    let errors = error_counts(&api.telemetry, api.exporter.receivers()).into_iter();
    let errors = errors.map(|(reason, n)| ([("reason", reason.to_owned())], ConstCounter::new(n)));
    let help = "Samples, rows and blocks that were refused or lost, by `reason`";
    out.family("novacron_telemetry_errors", help, errors)?;
    let free = api.exporter.disk_avail_bytes().map(|bytes| ([], ConstGauge::new(bytes)));
    let help = "Free space on the file system of the data directory";
    out.family("novacron_member_disk_avail_bytes", help, free)
}

fn export_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let all =
        || api.exporter.receivers().iter().map(|it| ([("receiver", it.name.to_string())], it));
    let sent = all().map(|(labels, it)| (labels, it.sent_samples.clone()));
    out.family("novacron_telemetry_export_samples", "Samples accepted by a `receiver`", sent)?;
    let dropped = all().map(|(labels, it)| (labels, it.dropped_samples.clone()));
    let help = "Samples that a `receiver` refused and that are not sent again";
    out.family("novacron_telemetry_export_dropped_samples", help, dropped)?;
    let failed = all().map(|(labels, it)| (labels, it.failed_requests.clone()));
    let help = "Requests to a `receiver` that failed and are retried";
    out.family("novacron_telemetry_export_failures", help, failed)?;
    let lag = all().map(|(labels, it)| (labels, it.lag_s.clone()));
    let help = "Age of the oldest samples not yet sent to a `receiver`";
    out.family("novacron_telemetry_export_lag_seconds", help, lag)?;
    let open = all().map(|(labels, it)| (labels, it.breaker_open.clone()));
    let help = "1 while the circuit breaker pauses requests to a `receiver`";
    out.family("novacron_telemetry_export_breaker_open", help, open)
}

/// Writes the standard process metrics, except those that cannot be read.
fn process_metrics(out: &mut MetricWriter<'_>) -> fmt::Result {
    if let Ok(stat) = Stat::from_file("/proc/self/stat") {
        let cpu_s =
            (stat.utime + stat.stime) as f64 / rustix::param::clock_ticks_per_second() as f64;
        out.single("process_cpu_seconds", "User and system CPU time", &ConstCounter::new(cpu_s))?;
        let resident = stat.rss * rustix::param::page_size() as u64;
        out.gauge("process_resident_memory_bytes", "Resident set size", resident)?;
        out.gauge("process_virtual_memory_bytes", "Size of the address space", stat.vsize)?;
        out.gauge("process_threads", "Number of threads", stat.num_threads)?;
    }
    if let Ok(descriptors) = fs::read_dir("/proc/self/fd") {
        out.gauge("process_open_fds", "Number of open file descriptors", descriptors.count())?;
    }
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let limit = limit.map(|limit| ([], ConstGauge::new(limit)));
    out.family("process_max_fds", "Limit of open file descriptors", limit)
}

fn transport_metrics(out: &mut MetricWriter<'_>, api: &SharedApi) -> fmt::Result {
    let state = api.cluster.state();
    let (mut sessions, mut ratios) = (Vec::new(), Vec::new());
    for session in api.peers.sessions() {
        let peer = session.peer();
        let peer =
            ("peer", dwcp::peer_name(&state, peer).map_or(peer.to_string(), Name::to_string));
        ratios.extend(session.compression_ratio().map(|it| ([peer.clone()], ConstGauge::new(it))));
        sessions.push((peer, session.stats()));
    }
    let help = "Uncompressed divided by compressed bytes since the session started, by `peer`";
    out.family("dwcp_compression_ratio", help, ratios)?;

    let mut by_peer = |name, help, value: fn(&SessionStats) -> f64| {
        let all = sessions.iter().map(|(peer, it)| ([peer.clone()], ConstGauge::new(value(it))));
        out.family(name, help, all)
    };
    by_peer("dwcp_streams_active", "Open send streams, by `peer`", |it| it.streams as f64)?;
    let help = "Predicted bandwidth for the next second, in bytes, by `peer`";
    by_peer("dwcp_bandwidth_available_bytes", help, |it| it.in_one_second.bandwidth.0 as f64 / 8.)?;
    let help = "Fraction of packets lost since the session started, by `peer`";
    by_peer("dwcp_packet_loss_rate", help, |it| dwcp::loss_ppm(it) as f64 / 1e6)?;
    let help = "Smoothed round-trip time, by `peer`";
    by_peer("dwcp_latency_milliseconds", help, |it| it.rtt.as_secs_f64() * 1e3)?;

    let classes = sessions.iter().flat_map(|(peer, stats)| {
        stats.classes.map(|it| ([peer.clone(), ("class", it.class.to_string())], it))
    });
    let allocated = classes.clone().map(|(labels, it)| (labels, ConstGauge::new(it.allocated.0)));
    let help = "Bytes expected to be sent in the next second, by `peer` and traffic `class`";
    out.family("dwcp_bandwidth_allocated_bytes", help, allocated)?;
    let sent = classes.map(|(labels, it)| (labels, ConstCounter::new(it.sent_bytes)));
    out.family("dwcp_sent_bytes", "Bytes sent, by `peer` and traffic `class`", sent)
}

/// A Prometheus label's name and value.
type Label = (&'static str, String);

/// Counts `items` by value. Values in `all` are reported even if their count is zero.
fn count_by<K: Ord + fmt::Display>(
    label: &'static str,
    all: impl IntoIterator<Item = K>,
    items: impl Iterator<Item = K>,
) -> impl Iterator<Item = ([Label; 1], ConstGauge)> {
    let mut counts: BTreeMap<K, i64> = all.into_iter().map(|key| (key, 0)).collect();
    items.for_each(|key| *counts.entry(key).or_default() += 1);
    counts.into_iter().map(move |(key, count)| ([(label, key.to_string())], ConstGauge::new(count)))
}

/// Encodes metrics with their help text. The encoder appends `_total` to the names of counters.
struct MetricWriter<'a>(DescriptorEncoder<'a>);

impl MetricWriter<'_> {
    fn single(&mut self, name: &str, help: &str, metric: &impl EncodeMetric) -> fmt::Result {
        metric.encode(self.0.encode_descriptor(name, help, None, metric.metric_type())?)
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.single(name, help, &ConstGauge::new(value))
    }

    fn family<M: EncodeMetric + TypedMetric, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = ([Label; N], M)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, M::TYPE)?;
        samples.into_iter().try_for_each(|(labels, it)| it.encode(family.encode_family(&labels)?))
    }
}
