//! Validates an upgrade request and divides the nodes into waves.

use novacron_protocol::cluster::upgrade::{
    HealthSample, Upgrade, UpgradeNode, UpgradeNodeId, UpgradeNodeState, UpgradePhase,
    UpgradeRequest,
};

use novacron_protocol::vm::{GuestHealth, TargetState, VmState};
use novacron_protocol::wire::upgrade::{PackageInfo, UpgradeComponent, debian_architecture};
use novacron_protocol::{Bounded as _, Labels, Name, ObjectId, Timestamp, UtcTime};

use crate::command::MemberRelease;
use crate::outcome::Rejection;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// Plans an upgrade: each member in a wave of its own, then the hosts, ordered by site.
///
/// For a system update, see [`assign_site_waves`].
///
/// Nodes that already run the version are left out. Disconnected hosts are marked as skipped.
///
/// # Errors
/// If the request is invalid, no node needs the packages, or a node cannot install them.
pub fn plan(
    state: &State,
    id: ObjectId,
    request: &UpgradeRequest,
    members: &[MemberRelease],
) -> Result<Upgrade, Rejection> {
    let packages = validate(request)?;
    let mut nodes = Vec::new();
    for release in members {
        let member = state.resources.members.require(release.id)?;
        let node = pending(UpgradeNodeId::Member(release.id), &member.meta.name, &release.version);
        let node = UpgradeNode { wave: nodes.len() as u32, ..node };
        nodes.extend(with_package(node, &release.architecture, &packages)?);
    }

    let is_selected = |host: &&Host| {
        let site = state.site(host.site_name());
        request.selector.first_missing_on_host(&host.meta.labels).is_none()
            || site.is_some_and(|site| {
                request.selector.selects_site(&site.meta.name, &site.meta.labels)
            })
    };
    let selector = &request.selector;
    if *selector != Labels::default() && !state.hosts().any(|host| is_selected(&host)) {
        let message = format!("no host has the labels {selector}");
        return Err(Rejection::invalid("selector", message));
    }
    let mut hosts = Vec::new();
    // The agent of a cloud host has its own package, and rebooting its machine affects no guest.
    for host in state.hosts().filter(|host| host.cloud().is_none()).filter(is_selected) {
        let Some(inventory) = &host.status.inventory else { continue };
        let id = UpgradeNodeId::Host(host.meta.id);
        let mut node = pending(id, &host.meta.name, &inventory.agent_version);
        node.site = host.site().map(str::to_owned);
        if !host.is_connected() {
            (node.state, node.reason) = (UpgradeNodeState::Skipped, Some("disconnected".into()));
        }
        if request.system {
            node.has_member = inventory.system.as_ref().is_some_and(|it| it.has_member);
            if inventory.system.is_none() {
                let reason = "it needs apt and the package novacron-updater".to_owned();
                (node.state, node.reason) = (UpgradeNodeState::Skipped, Some(reason));
            }
        }
        hosts.extend(match request.reboots_hosts() {
            true => Some(node),
            false => with_package(node, &inventory.cpu.architecture, &packages)?,
        });
    }
    // A broken agent cannot renew its lease, so the hosts that need none go first.
    let has_leased_vms = |node: &UpgradeNode| match node.id {
        UpgradeNodeId::Host(id) => state.vms_on(id).any(|vm| vm.spec.needs_lease()),
        UpgradeNodeId::Member(_) => false,
    };
    // In the log of release 0.2.0, which has no voters, the leader grants the leases.
    let restarts_member =
        (request.reboots_hosts() || !nodes.is_empty()) && state.sites.voters.is_empty();
    if restarts_member
        && members.len() < 3
        && state.disarmed().is_none()
        && let Some(vm) = state.vms().find(|vm| vm.spec.needs_lease())
    {
        return Err(conflict!(
            "cannot upgrade: with fewer than three members, a restart could end the lease of {vm}; \
             run `novacron ha disarm` first"
        ));
    }
    // A witness host goes last in its site, because its success says nothing about running VMs.
    let is_witness = |node: &UpgradeNode| match node.id {
        UpgradeNodeId::Host(id) => state.host(id).is_some_and(Host::is_witness),
        UpgradeNodeId::Member(_) => false,
    };
    hosts.sort_by_cached_key(|it| {
        (it.state, it.site.clone(), is_witness(it), has_leased_vms(it), it.name.clone())
    });
    match request.system {
        true => assign_site_waves(&mut hosts, request),
        false => assign_waves(&mut hosts, nodes.len() as u32, request),
    }
    nodes.extend(hosts);

    if !nodes.iter().any(|node| node.state == UpgradeNodeState::Pending) {
        return Err(match request.reboot {
            true => conflict!("cannot reboot hosts: no connected host matches the selector"),
            false if request.system => conflict!(
                "cannot update hosts: none that is selected and connected has the package novacron-updater"
            ),
            false => conflict!("cannot upgrade: no member or connected host needs these packages"),
        });
    }
    Ok(Upgrade {
        id,
        request: request.clone(),
        version: packages.first().map(|package| package.version.to_string()),
        started_at: UtcTime(state.clock()),
        phase: UpgradePhase::Staging,
        step: 0,
        wave: 0,
        paused: false,
        nodes,
        baseline: HealthSample::default(),
        failure: None,
        waiting_for: None,
    })
}

/// Returns the site of a pending `node`, if its maintenance windows hold the node back at time `at`.
pub(crate) fn closed_site<'a>(
    state: &'a State,
    node: &UpgradeNode,
    at: Timestamp,
) -> Option<&'a Name> {
    let UpgradeNodeId::Host(id) = node.id else { return None };
    let site = state.site(state.host(id)?.site_name())?;
    (matches!(node.state, UpgradeNodeState::Pending | UpgradeNodeState::Draining)
        && !site.spec.allows_maintenance(at))
    .then_some(&site.meta.name)
}

/// Whether `vm` runs as it should, and passes its health check if it has one.
pub(crate) fn is_serving(vm: &Vm) -> bool {
    vm.status.target == TargetState::Running
        && vm.status.seen.as_ref().is_some_and(|seen| seen.state == VmState::Running)
        && vm.health().is_none_or(|health| matches!(health, GuestHealth::Healthy))
}

fn validate(request: &UpgradeRequest) -> Result<Vec<PackageInfo>, Rejection> {
    let require = |is_valid: bool, field: &str, message: &str| match is_valid {
        true => Ok(()),
        false => Err(Rejection::invalid(field, format!("cannot upgrade: {message}"))),
    };
    let UpgradeRequest { waves, packages, replace_members, stop_vms, .. } = request;
    let reboot = request.reboots_hosts();
    if let Some((field, message)) = request.first_breach() {
        return Err(Rejection::invalid(&field, message));
    }
    let rises = waves.is_sorted_by(|a, b| a < b);
    let message = "the waves must be rising percentages that end with 100";
    require(rises && waves.last() == Some(&100), "waves", message)?;
    let message = "a reboot takes no packages and replaces no members";
    require(!reboot || (packages.is_empty() && !replace_members), "reboot", message)?;
    require(reboot || !packages.is_empty(), "packages", "give packages, or ask for a reboot")?;
    require(!(request.reboot && request.system), "reboot", "a system update reboots by itself")?;
    require(reboot || !stop_vms, "stop_vms", "only a reboot stops VMs")?;

    let mut infos: Vec<PackageInfo> = Vec::new();
    for package in packages {
        let info = PackageInfo::unverified(&package.signature)
            .map_err(|error| Rejection::invalid("packages", format!("cannot upgrade: {error}")))?;
        let is_same_version = infos.iter().all(|other| other.version == info.version);
        require(is_same_version, "packages", "all packages must have the same version")?;
        let is_repeated = |other: &PackageInfo| {
            (other.component, &other.architecture) == (info.component, &info.architecture)
        };
        require(!infos.iter().any(is_repeated), "packages", "a package is given twice")?;
        let is_needless = *replace_members && info.component == UpgradeComponent::ControlPlane;
        require(!is_needless, "packages", "members that are replaced need no package")?;
        infos.push(info);
    }
    Ok(infos)
}

fn pending(id: UpgradeNodeId, name: &Name, version: &str) -> UpgradeNode {
    UpgradeNode {
        id,
        name: name.clone(),
        site: None,
        from: version.to_owned(),
        package: None,
        wave: 0,
        state: UpgradeNodeState::Pending,
        reason: None,
        has_member: false,
        has_kvm: false,
        running_vms: Vec::new(),
    }
}

/// Chooses the node's package. Returns `None` if its component has no package or is up to date.
fn with_package(
    node: UpgradeNode,
    architecture: &str,
    packages: &[PackageInfo],
) -> Result<Option<UpgradeNode>, Rejection> {
    let component =
        if node.is_member() { UpgradeComponent::ControlPlane } else { UpgradeComponent::Agent };
    let candidates = packages.iter().enumerate().filter(|(_, it)| it.component == component);
    let best =
        candidates.max_by_key(|(_, it)| it.architecture == debian_architecture(architecture));
    let Some((index, package)) = best.filter(|(_, it)| it.version.to_string() != node.from) else {
        return Ok(None);
    };
    match package.check_replaces(&node.from, architecture) {
        // An old host that has been offline for long must not block the others.
        Err(error) if node.state == UpgradeNodeState::Pending => {
            Err(conflict!("cannot upgrade {node}: {error}"))
        }
        _ => Ok(Some(UpgradeNode { package: Some(index as u32), ..node })),
    }
}

/// Puts all pending hosts of a site into one wave, and the hosts that are not pending into the last.
pub(crate) fn assign_site_waves(hosts: &mut [UpgradeNode], request: &UpgradeRequest) {
    let is_pending = |host: &UpgradeNode| host.state == UpgradeNodeState::Pending;
    hosts.sort_by_cached_key(|host| (!is_pending(host), host.site.clone()));
    let mut sites =
        Vec::from_iter(hosts.iter().filter(|it| is_pending(it)).map(|it| it.site.clone()));
    sites.dedup();
    let ends = wave_ends(sites.len(), request);
    for host in hosts {
        let index = sites.binary_search(&host.site).ok().filter(|_| is_pending(host));
        host.wave = wave_at(&ends, index.unwrap_or(sites.len()));
    }
}

/// Returns how many of `count` items are in each wave and those before it.
fn wave_ends(count: usize, request: &UpgradeRequest) -> Vec<usize> {
    let mut ends: Vec<usize> = match request.reboot {
        true => (1..=count).collect(),
        false => request.waves.iter().map(|it| (count * usize::from(*it)).div_ceil(100)).collect(),
    };
    ends.dedup();
    ends
}

fn wave_at(ends: &[usize], index: usize) -> u32 {
    ends.partition_point(|end| *end <= index).min(ends.len().saturating_sub(1)) as u32
}

/// Numbers the waves of `hosts` from `first`, without empty waves. Skipped hosts come last, and
/// count in no share.
fn assign_waves(hosts: &mut [UpgradeNode], first: u32, request: &UpgradeRequest) {
    let count = hosts.iter().filter(|host| host.state == UpgradeNodeState::Pending).count();
    let ends = wave_ends(count, request);
    for (index, host) in hosts.iter_mut().enumerate() {
        host.wave = first + wave_at(&ends, index);
    }
}
