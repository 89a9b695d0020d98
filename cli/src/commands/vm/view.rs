//! Human-readable rendering of VMs, placement explanations and plans.

use std::fmt::Display;
use std::time::Duration;

use novacron_api::migration::MigrationPlan;
use novacron_api::resource::{SpecChange, UpdatePlan};
use novacron_api::vm::{
    HostEvaluation, ObservedView, PlacementExplanation, ReplicaView, VmDryRun, VmView,
};
use novacron_protocol::storage::encryption::VmEncryption;
use novacron_protocol::vm::{
    ChangeEffect, GuestHealth, GuestIdentity, Nic, OnHostShutdown, OsProfile, VmStatus,
};
use novacron_protocol::{ByteCount, Name};

use super::spec_file::SIZES;
use crate::commands::scheduling::rules;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::resolve;
use crate::sanitize::one_line;

fn tone(status: VmStatus) -> Tone {
    match status {
        VmStatus::Running => Tone::Good,
        VmStatus::Failed => Tone::Bad,
        VmStatus::Unknown | VmStatus::Pending => Tone::Warn,
        VmStatus::Stopped => Tone::Dim,
        VmStatus::Placed
        | VmStatus::Preparing
        | VmStatus::Paused
        | VmStatus::Stopping
        | VmStatus::Deleting => Tone::Plain,
    }
}

fn restart(vm: &VmView) -> Option<&str> {
    let reason = vm.restart_reason.as_deref().unwrap_or("required to apply pending changes");
    vm.needs_restart.then_some(reason)
}

/// Lists each NIC's bridge or network, VLAN and addresses.
fn networks(vm: &VmView) -> Option<String> {
    if vm.on_cloud_host {
        return Some("provided by the cloud".to_owned());
    }
    let nic = |(at, nic): (usize, &Nic)| {
        if let Some(port) = vm.ports.iter().find(|port| Some(port.slot) == nic.slot) {
            let words = [port.network.to_string(), port.mac.to_string()].into_iter();
            let words = words.chain(port.addresses.iter().map(ToString::to_string));
            return words.chain(port.dns_name.clone()).collect::<Vec<_>>().join(" ");
        }
        let on = [nic.bridge.as_ref(), nic.libvirt_network.as_ref()].into_iter().flatten().next();
        let on = on.map_or("default", |name| name.as_str());
        let vlan = nic.vlan.map(|vlan| format!(" VLAN {vlan}")).unwrap_or_default();
        let mac = nic.mac_address(vm.meta.id, at);
        format!("{on}{vlan} {mac}")
    };
    let nics: Vec<String> = vm.spec.networks.iter().enumerate().map(nic).collect();
    Some(nics.join(", ")).filter(|nics| !nics.is_empty())
}

/// Returns the reason for the VM's state, if its host reported one.
fn reason(vm: &VmView) -> Option<&str> {
    match &vm.observed {
        ObservedView::Known { reason, .. } => reason.as_deref(),
        ObservedView::Absent | ObservedView::Unknown { .. } => None,
    }
}

fn host(vm: &VmView) -> Option<&Name> {
    vm.host.as_ref().map(|host| &host.name)
}

pub(super) fn list(invocation: &Invocation, vms: &[VmView]) -> String {
    let mut table = Table::new(&[
        "NAME", "STATE", "HOST", "ADDRESS", ">CPUS", ">MEMORY", ">DISK", ">AGE", "ID",
    ]);
    for (vm, id) in resolve::with_short_ids(vms, |vm| vm.meta.id) {
        table.row(vec![
            Cell::new(&vm.meta.name),
            Cell::toned(vm.state, tone(vm.state)),
            Cell::or_dash(host(vm)),
            Cell::or_dash(vm.addresses.first()),
            Cell::new(vm.spec.cpus),
            Cell::new(vm.spec.memory),
            Cell::or_dash(vm.spec.disk.or(vm.disk_size)),
            Cell::new(age::since(vm.meta.created_at, invocation.now)),
            Cell::dim(id),
        ]);
    }
    invocation
        .output
        .table_or(&table, "no VMs; create one with `novacron vm create NAME --image IMAGE`")
}

/// Lists the host name, OS and IP addresses reported by the guest agent.
fn guest_summary(guest: &GuestIdentity) -> Option<String> {
    let addresses = guest.addresses.iter().map(ToString::to_string);
    let guest_summary = guest.hostname.iter().chain(&guest.os).cloned().chain(addresses);
    Some(guest_summary.collect::<Vec<_>>().join(", "))
        .filter(|guest_summary| !guest_summary.is_empty())
}

pub(super) fn show(invocation: &Invocation, vm: &VmView, guest: &GuestIdentity) -> String {
    let mut fields = Fields::default();
    let image = match (&vm.image_name, vm.spec.image) {
        (Some(name), _) => name.to_string(),
        (None, Some(id)) => id.to_string(),
        (None, None) => "none (boots from its own disks)".to_owned(),
    };
    let seen = match &vm.observed {
        ObservedView::Absent => "not defined on any host".to_owned(),
        ObservedView::Known { state, at, .. } => {
            format!("{state}, {} ago", age::since(*at, invocation.now))
        }
        ObservedView::Unknown { since, last } => {
            let last = last.map_or("never seen".to_owned(), |state| format!("last {state}"));
            format!("host unreachable for {}, {last}", age::since(*since, invocation.now))
        }
    };
    let in_pool = |size: String, pool: &Option<Name>| match pool {
        Some(pool) => format!("{size} in pool {pool}"),
        None => size,
    };
    let root =
        vm.spec.disk.or(vm.disk_size).map(|size| in_pool(size.to_string(), &vm.spec.root.pool));
    let disks =
        vm.spec.disks.iter().map(|it| in_pool(format!("{} {}", it.name, it.size), &it.pool));
    let disks: Vec<String> = disks.collect();
    fields
        .push("name", Cell::new(&vm.meta.name))
        .push("id", Cell::new(vm.meta.id))
        .push("state", Cell::toned(vm.state, tone(vm.state)))
        .push("reason", Cell::or_dash(reason(vm)))
        .push("desired", Cell::new(vm.target))
        .push("restart", Cell::or_dash(restart(vm)))
        .push("observed", Cell::new(seen))
        .push("host", Cell::or_dash(host(vm)))
        .push("cpus", Cell::new(with_maximum(vm.spec.cpus, vm.spec.cpus_max)))
        .push(
            "memory",
            Cell::new(with_maximum(
                vm.spec.memory,
                vm.spec.memory_max.or(vm.spec.memory_hotplug_max),
            )),
        )
        .push("disk", Cell::or_dash(root))
        .push("data disks", Cell::or_dash(Some(disks.join(", "))))
        .push("image", Cell::new(image))
        .push("network", Cell::or_dash(networks(vm)))
        .push("guest", Cell::or_dash(guest_summary(guest)))
        .push("labels", Cell::or_dash(Some(&vm.spec.labels)))
        .push("host labels", Cell::or_dash(Some(&vm.spec.host_labels)))
        .push("created", Cell::new(vm.meta.created_at));
    if !vm.spec.dedicated.is_empty() {
        fields.push("dedicated", Cell::new(&vm.spec.dedicated));
        fields.push("assigned", Cell::or_dash(vm.dedicated.as_ref()));
    }
    if let Some(health) = &vm.health {
        let is_bad = matches!(health, GuestHealth::Unhealthy { .. });
        fields.push("health", Cell::toned(health, if is_bad { Tone::Bad } else { Tone::Plain }));
    }
    if let Some(image) = &vm.next_image {
        fields.push("next image", Cell::new(image));
    }
    if let Some(restore) = &vm.restore {
        fields.push("restore", Cell::new(restore));
    }
    if vm.preempted {
        fields.push("preempted", Cell::new("yes, by a VM of higher priority; its disks are kept"));
    }
    if let Some(placement) = rules::describe(&vm.spec.placement) {
        fields.push("placement", Cell::new(placement));
    }
    if let Some(pin) = &vm.pin {
        fields.push("pinned to", Cell::new(pin));
    }
    let platform = vm.spec.platform();
    let traits = [
        (vm.spec.os != OsProfile::Linux, vm.spec.os.as_str()),
        (platform.uefi, "UEFI"),
        (platform.secure_boot, "Secure Boot"),
        (platform.tpm, "TPM 2.0"),
    ];
    let traits: Vec<_> = traits.iter().filter_map(|(has, name)| has.then_some(*name)).collect();
    if !traits.is_empty() {
        fields.push("platform", Cell::new(traits.join(", ")));
    }
    if !vm.spec.cdroms.is_empty() {
        let order: Vec<_> = vm.spec.boot_order.iter().map(|device| device.as_str()).collect();
        fields.push("boot order", Cell::new(order.join(", ")));
    }
    if let Some(order) = vm.spec.start_order {
        fields.push("start order", Cell::new(order));
    }
    let shutdown_policy = match vm.spec.on_host_shutdown {
        OnHostShutdown::Stop => None,
        OnHostShutdown::Save => Some("save"),
        OnHostShutdown::Migrate => Some("migrate"),
    };
    if let Some(policy) = shutdown_policy {
        fields.push("on host shutdown", Cell::new(policy));
    }
    if vm.spec.delete_protection {
        fields.push("delete protection", Cell::new("on"));
    }
    if !vm.addresses.is_empty() {
        let addresses: Vec<String> = vm.addresses.iter().map(ToString::to_string).collect();
        fields.push("addresses", Cell::new(addresses.join(", ")));
    }
    if !vm.spec.description.is_empty() {
        fields.push("description", Cell::new(&vm.spec.description));
    }
    if let Some(migration) = &vm.migration {
        let (phase, from, to) = (migration.phase, &migration.from.name, &migration.to.name);
        let forecast = migration.forecast.map(|it| format!(": {it}")).unwrap_or_default();
        let text = format!("{phase}, from {from} to {to}{forecast}");
        fields.push("migration", Cell::new(text));
    }
    if let Some(migration) = &vm.cluster_migration {
        let (phase, cluster) = (migration.phase, &migration.cluster);
        let direction = if phase.is_outgoing() { "to" } else { "from" };
        let problem = migration.problem.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
        let text = format!("{phase}, {direction} cluster {cluster}{problem}");
        fields.push("migration", Cell::new(text));
    }
    if let Some(replica) = &vm.replica {
        fields.push(
            "replica",
            Cell::new(replica_summary(invocation, replica, vm.spec.is_synchronous())),
        );
    }
    if let Some(standby) = &vm.standby {
        fields.push("standby host", Cell::new(standby));
    }
    if let Some(encryption) = vm.encryption {
        let tone = if encryption == VmEncryption::Pending { Tone::Warn } else { Tone::Plain };
        fields.push("encryption", Cell::toned(encryption, tone));
    }
    if let Some(cause) = &vm.unprotected {
        fields.push("unprotected", Cell::toned(cause, Tone::Warn));
    }
    if let Some(operation) = &vm.operation {
        fields.push("operation", Cell::new(format!("{} {}", operation.kind, operation.id)));
    }
    invocation.output.fields(&fields)
}

/// Describes which host stores a VM's disk replica and when it was last synced. If the VM has no
/// replica, gives the reason.
fn replica_summary(invocation: &Invocation, replica: &ReplicaView, is_synchronous: bool) -> String {
    let reason = replica.reason.as_deref();
    match (&replica.host, replica.at) {
        (Some(host), Some(_)) if is_synchronous => {
            format!("on {}, synchronous: {}", host.name, reason.unwrap_or("in sync"))
        }
        (Some(host), Some(at)) => {
            let age = age::since(at, invocation.now);
            let reason = reason.map(|reason| format!("; {reason}")).unwrap_or_default();
            format!("on {}, synced {age} ago{reason}", host.name)
        }
        (None, Some(at)) => {
            format!("synced {} ago; {}", age::since(at, invocation.now), reason.unwrap_or_default())
        }
        _ => format!("none: {}", reason.unwrap_or("initial sync in progress")),
    }
}

/// Formats a VM's CPU count or memory size, followed by its hotplug limit if the two differ.
fn with_maximum<T: Display + PartialEq>(now: T, max: Option<T>) -> String {
    match max.filter(|max| *max != now) {
        Some(max) => format!("{now} (hotplug up to {max})"),
        None => now.to_string(),
    }
}

/// Summarizes a VM's state and host in one line.
pub(super) fn state_summary(vm: &VmView) -> String {
    match (&vm.host, vm.state) {
        (Some(host), state) => format!("{} is {state} on {}", vm.meta.name, host.name),
        (None, state) => format!("{} is {state}", vm.meta.name),
    }
}

pub(super) fn explain(
    invocation: &Invocation,
    name: &Name,
    explanation: &PlacementExplanation,
) -> String {
    let summary = one_line(&explanation.summary);
    format!("{name}: {summary}\n\n{}", host_scores(invocation, explanation))
}

pub(super) fn dry_run(invocation: &Invocation, name: &Name, run: &VmDryRun) -> String {
    let summary = one_line(&run.explanation.summary);
    let cost = run.cost.map(|cost| format!("\nEstimated cost: {cost}")).unwrap_or_default();
    format!("{name} (dry run): {summary}{cost}\n\n{}", host_scores(invocation, &run.explanation))
}

/// Renders the estimate of a migration dry run.
pub(super) fn migration_plan(name: &Name, plan: &MigrationPlan) -> String {
    let MigrationPlan { from, to, progress, forecast, non_convergent } = plan;
    let time = match forecast {
        Some(forecast) => format!("at most {forecast}"),
        None => "will not converge".to_owned(),
    };
    let mut text = format!(
        "{name} (dry run): from {} to {}, {time}\n\n{} of memory and {} of disk data at {}; \
         the guest dirties {}/s of memory\n",
        from.name,
        to.name,
        progress.memory_left,
        progress.disk_left,
        progress.bandwidth,
        progress.dirty_rate * Duration::from_secs(1),
    );
    if *non_convergent {
        text.push_str("The dirty rate is too high for the link; use --auto-converge\n");
    }
    text
}

pub(super) fn plan(invocation: &Invocation, name: &Name, plan: &UpdatePlan) -> String {
    invocation.output.table_or(&change_table(&plan.changes), &format!("{name} is unchanged"))
}

/// Tabulates changed fields and when each change takes effect.
pub(crate) fn change_table(changes: &[SpecChange]) -> Table {
    let mut table = Table::new(&["FIELD", "FROM", "TO", "TAKES EFFECT"]);
    for change in changes {
        let effect = match change.effect {
            ChangeEffect::Now => Cell::new("immediately"),
            ChangeEffect::Live => Cell::new("immediately, if the guest supports it"),
            ChangeEffect::NextStart => Cell::toned("at the next start", Tone::Warn),
        };
        table.row(vec![
            Cell::new(&change.field),
            Cell::or_dash(value(&change.field, change.from.as_deref())),
            Cell::or_dash(value(&change.field, change.to.as_deref())),
            effect,
        ]);
    }
    table
}

/// Formats the old or new value of a changed spec field, adding a unit if the field is a byte
/// count.
fn value(field: &str, text: Option<&str>) -> Option<String> {
    let is_size = field.rsplit('/').next().is_some_and(|last| SIZES.contains(&last));
    let size = |text: &str| text.parse().ok().filter(|_| is_size).map(ByteCount);
    text.map(|text| size(text).map_or_else(|| text.to_owned(), |size| size.to_string()))
}

/// Renders a table of each host's placement score, followed by the score's components or the
/// reasons why the scheduler rejected the host.
fn host_scores(invocation: &Invocation, explanation: &PlacementExplanation) -> String {
    let mut table = Table::new(&["HOST", ">SCORE", "DETAILS"]);
    for candidate in &explanation.hosts {
        let score = match candidate.score {
            Some(score) => Cell::toned(score, Tone::Good),
            None if candidate.filter_reasons.is_empty() => Cell::toned("yes", Tone::Good),
            None => Cell::toned("no", Tone::Bad),
        };
        table.row(vec![Cell::new(&candidate.host.name), score, Cell::new(&candidate.summary)]);
        for reason in reasons(candidate) {
            table.row(vec![Cell::new(""), Cell::new(""), Cell::dim(format!("  {reason}"))]);
        }
    }
    let all = explanation.feasible + explanation.infeasible;
    let shown = explanation.hosts.len();
    let counts = format!("{} of {all} hosts are eligible", explanation.feasible);
    let more =
        if (shown as u64) < u64::from(all) { format!("; {shown} shown") } else { String::new() };
    format!("{}{counts}{more}\n", invocation.output.table_or(&table, "no hosts have joined"))
}

/// Explains how the scheduler rated one host for a VM. Returns one line per component of the score,
/// and one per reason to reject the host. Skips text that is already in `candidate.summary`.
fn reasons(candidate: &HostEvaluation) -> Vec<String> {
    let is_new = |text: &str| !candidate.summary.contains(text);
    let parts = candidate.parts.iter().filter(|part| is_new(&part.text));
    let parts = parts
        .map(|part| format!("+ {} {} x {}: {}", part.name, part.permille, part.weight, part.text));
    let against = candidate.filter_reasons.iter().filter(|reason| is_new(reason));
    parts.chain(against.map(|reason| format!("- {reason}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;
    use crate::testing::with_meta;
    use serde_json::json;

    fn vm(name: &str, state: &str, host: Option<&str>, id: u32) -> VmView {
        let host_ref = host.map(|name| json!({ "id": format!("0192ab{id:02}-0000-7000-8000-000000000000"), "name": name }));
        serde_json::from_value(with_meta(json!({
            "id": format!("0192ab{id:02}-0000-7000-8000-000000000000"),
            "name": name,
            "spec": { "cpus": 2, "memory": 536_870_912_u64, "memory_max": 1_u64 << 30, "image": "ab".repeat(32), "labels": { "tier": "web" },
                "networks": [{ "bridge": "br0", "vlan": 12, "mac": "52:54:00:12:34:56" }] },
            "target": "running",
            "image_name": "debian",
            "disk_size": 3_u64 << 30,
            "host": host_ref,
            "observed": { "kind": "known", "state": "failed", "at": "2026-11-21T08:39:01.000Z", "reason": "no space left" },
            "state": state,
            "operation": null,
            "created_at": "2026-11-21T08:37:00.000Z",
            "etag": 7,
            "newer_field": true,
        })))
        .unwrap()
    }

    #[test]
    fn show_names_the_pool_of_each_disk() {
        let mut vm = vm("web1", "running", Some("h1"), 1);
        let data = novacron_protocol::vm::DataDisk::new("data".parse().unwrap(), ByteCount::mib(1));
        (vm.spec.disk, vm.spec.disks) = (Some(ByteCount::mib(2)), vec![data]);
        (vm.spec.root.pool, vm.spec.disks[0].pool) = ("nas".parse().ok(), "ceph".parse().ok());
        let text = show(&invocation(), &vm, &GuestIdentity::default());
        assert!(
            text.contains("2 MiB in pool nas") && text.contains("data 1 MiB in pool ceph"),
            "{text}"
        );
    }

    #[test]
    fn a_list_has_states_sizes_and_ages() {
        let mut vms = [vm("web1", "running", Some("h1"), 1), vm("db", "pending", None, 2)];
        vms[0].addresses = vec![[192, 0, 2, 1].into()];
        insta::assert_snapshot!(list(&invocation(), &vms), @r"
        NAME  STATE    HOST  ADDRESS    CPUS   MEMORY   DISK  AGE  ID
        web1  running  h1    192.0.2.1     2  512 MiB  3 GiB   3m  0192ab01
        db    pending  -     -             2  512 MiB  3 GiB   3m  0192ab02
        ");
    }

    #[test]
    fn a_vm_is_shown_with_the_reason_for_its_state() {
        let guest = GuestIdentity::identity("www", "Debian", ["192.0.2.1".parse().unwrap()]);
        insta::assert_snapshot!(show(&invocation(), &vm("web1", "failed", Some("h1"), 1), &guest), @r"
        name:         web1
        id:           0192ab01-0000-7000-8000-000000000000
        state:        failed
        reason:       no space left
        desired:      running
        restart:      -
        observed:     failed, 1m ago
        host:         h1
        cpus:         2
        memory:       512 MiB (hotplug up to 1 GiB)
        disk:         3 GiB
        data disks:   -
        image:        debian
        network:      br0 VLAN 12 52:54:00:12:34:56
        guest:        www, Debian, 192.0.2.1
        labels:       tier=web
        host labels:  -
        created:      2026-11-21T08:37:00.000Z
        ");
        assert_eq!(state_summary(&vm("web1", "running", Some("h1"), 1)), "web1 is running on h1");
    }

    #[test]
    fn replica_is_shown_with_its_age_or_failure() {
        let replica_summary = |replica| {
            replica_summary(&invocation(), &serde_json::from_value(replica).unwrap(), false)
        };
        let host = json!({ "id": "0192ab00-0000-7000-8000-000000000009", "name": "h2" });
        let at = "2026-11-21T08:30:00.000Z";
        let whole = json!({ "host": host, "at": at });
        assert_eq!(replica_summary(whole), "on h2, synced 10m ago");
        let old = json!({ "host": host, "at": at, "reason": "the link broke" });
        assert_eq!(replica_summary(old), "on h2, synced 10m ago; the link broke");
        let none = json!({ "host": host, "at": null, "reason": "no room" });
        assert_eq!(replica_summary(none), "none: no room");
    }

    #[test]
    fn an_explanation_has_reasons_for_and_against_each_host() {
        let host =
            |name: &str| json!({ "id": "0192ab00-0000-7000-8000-000000000009", "name": name });
        let explanation: PlacementExplanation = serde_json::from_value(json!({
            "placed_on": host("h2"),
            "summary": "h2 has the most room",
            "hosts": [
                { "host": host("h2"), "score": 730, "summary": "fits with half its memory free",
                  "parts": [{ "name": "memory", "permille": 500, "weight": 2, "text": "8 GiB of 16 GiB free" }] },
                { "host": host("h1"), "score": null, "summary": "cannot take it",
                  "filter_reasons": ["it is cordoned: new disks", "it lacks the label zone=x"] },
            ],
            "feasible": 1, "infeasible": 4,
        }))
        .unwrap();
        let name: Name = "web1".parse().unwrap();
        insta::assert_snapshot!(explain(&invocation(), &name, &explanation), @r"
        web1: h2 has the most room

        HOST  SCORE  DETAILS
        h2      730  fits with half its memory free
                       + memory 500 x 2: 8 GiB of 16 GiB free
        h1       no  cannot take it
                       - it is cordoned: new disks
                       - it lacks the label zone=x
        1 of 5 hosts are eligible; 2 shown
        ");
    }
}
