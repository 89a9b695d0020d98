//! Matches VMs with the CPUs, machine types and firmware of hosts, and computes their pins.
//!
//! Baselines are computed from what the hosts report. libvirt 9.0's own baseline depends on which
//! host is asked, whereas all members must get the same result.

use novacron_protocol::host::HostPlatform;
use novacron_protocol::site::{DEFAULT_SITE, SITE_LABEL};
use novacron_protocol::vm::{CPU_MODES, CpuFeatures, PlatformPin, TargetState, VmSpec};
use novacron_protocol::{Labels, LocalName};

use crate::resources::host::{Host, HostKey};
use crate::resources::vm::Vm;
use crate::state::State;

/// A difference between the virtual hardware that a VM needs and that a host offers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlatformMismatch {
    #[error("it has no machine type {0}")]
    Machine(LocalName),
    #[error("it cannot run CPU model {0}")]
    CpuModel(LocalName),
    #[error("it has no UEFI firmware (install ovmf)")]
    Uefi,
    #[error("it has no Secure Boot firmware with enrolled keys (install ovmf)")]
    SecureBoot,
    #[error("it cannot emulate a TPM (install swtpm-tools)")]
    Tpm,
    #[error("it lacks the VM's pinned {0} (see `novacron vm repin`)")]
    Pinned(String),
    #[error("it lacks the running guest's {0} (restart the VM first)")]
    Booted(String),
    #[error("the VM's cpu_model is {0}, and this host's CPU differs from its current host's")]
    HostCpu(LocalName),
    #[error("its CPU is from another vendor than that of the VM's host")]
    Vendor,
    #[error("a VM cannot migrate between KVM and software emulation")]
    Accelerator,
}

/// The default machine types of x86 and ARM. A host has only one of them.
const DEFAULT_MACHINES: [&str; 2] = ["q35", "virt"];

/// Lists what `spec` asks for and `host` lacks.
pub(crate) fn spec_mismatches(spec: &VmSpec, host: &Host) -> Vec<PlatformMismatch> {
    let Some(offer) = host.platform() else { return Vec::new() };
    let wanted = spec.platform();
    let lacks_machine = |name: &&LocalName| {
        !offer.machine_aliases.contains_key(*name) && !offer.machines.contains(name)
    };
    // With QEMU 10, a guest with an unusable model starts but cannot be migrated or reverted.
    let lacks_model = |name: &&LocalName| !offer.cpu_models.contains(name);
    let all = [
        spec.machine.as_ref().filter(lacks_machine).cloned().map(PlatformMismatch::Machine),
        spec.cpu_model.as_ref().filter(lacks_model).cloned().map(PlatformMismatch::CpuModel),
        (wanted.uefi && !offer.uefi).then_some(PlatformMismatch::Uefi),
        (wanted.secure_boot && offer.secure_boot.is_none()).then_some(PlatformMismatch::SecureBoot),
        (wanted.tpm && !offer.tpm).then_some(PlatformMismatch::Tpm),
    ];
    all.into_iter().flatten().collect()
}

/// Whether `vm` can start on `host` without a change to its pin.
pub(crate) fn keeps_pin(vm: &Vm, host: &Host) -> bool {
    let both = vm.status.pin.as_ref().zip(host.platform());
    both.is_none_or(|(pin, offer)| missing_part(pin, offer).is_none())
}

/// Returns why `host` cannot take over the guest of `vm`, although it meets the VM's spec.
pub(super) fn migration_mismatch(state: &State, vm: &Vm, host: &Host) -> Option<PlatformMismatch> {
    takeover_mismatch(vm, state.host_of(vm)?.platform()?, host)
}

/// Like [`migration_mismatch`], for a guest that runs on the platform `from`.
pub(crate) fn takeover_mismatch(
    vm: &Vm,
    from: &HostPlatform,
    host: &Host,
) -> Option<PlatformMismatch> {
    let to = host.platform()?;
    if from.kvm != to.kvm {
        return Some(PlatformMismatch::Accelerator);
    }
    if from.cpu_vendor != to.cpu_vendor && vm.status.target != TargetState::Stopped {
        return Some(PlatformMismatch::Vendor);
    }
    let check =
        |pin: &PlatformPin, mismatch: fn(String) -> PlatformMismatch| match can_replace_host_cpu(
            &pin.cpu_model,
            from,
            to,
        ) {
            true => missing_part(pin, to).map(mismatch),
            false => Some(PlatformMismatch::HostCpu(pin.cpu_model.clone())),
        };
    check(vm.status.pin.as_ref()?, PlatformMismatch::Pinned)
        .or_else(|| check(vm.running_pin()?, PlatformMismatch::Booted))
}

/// Whether `to` provides the CPU that the mode `cpu_model` yields on `from`. True for a named
/// model.
fn can_replace_host_cpu(cpu_model: &LocalName, from: &HostPlatform, to: &HostPlatform) -> bool {
    let best = from.cpu_models.first();
    match cpu_model.as_str() {
        "host-model" => {
            best.is_none_or(|model| to.cpu_models.contains(model))
                && from.cpu_features.without(to.cpu_features).is_empty()
        }
        // libvirt cannot hide the destination's additional features in the other modes.
        mode if CPU_MODES.contains(&mode) => {
            best == to.cpu_models.first() && from.cpu_features == to.cpu_features
        }
        _ => true,
    }
}

/// Describes the first part of `pin` that a host does not offer.
fn missing_part(pin: &PlatformPin, offer: &HostPlatform) -> Option<String> {
    let features = pin.cpu_features.without(offer.cpu_features);
    if !offer.machines.contains(&pin.machine) {
        Some(format!("machine type {}", pin.machine))
    } else if !offer.cpu_models.contains(&pin.cpu_model) {
        Some(format!("CPU model {}", pin.cpu_model))
    } else if offer.hardware_version < pin.hardware_version {
        Some(format!("hardware version {}", pin.hardware_version.0))
    } else {
        (!features.is_empty()).then(|| format!("CPU features {features}"))
    }
}

/// Computes the pin of a VM on `host`: the best machine version and CPU that `host` shares with
/// the hosts to which the VM could migrate. Cordoned and unreachable hosts count, because they
/// will return. Returns `None` if `host` reports no platform.
pub(crate) fn baseline(state: &State, spec: &VmSpec, host: &Host) -> Option<PlatformPin> {
    let own = host.platform()?;
    let mut peers = platforms(state, &spec.host_labels);
    peers.retain(|(peer, _)| peer.kvm == own.kvm && peer.cpu_vendor == own.cpu_vendor);
    let machine = best_shared(&machine_versions(spec, own), &peers, |peer| &peer.machines)
        .or_else(|| spec.machine.clone())?;
    let (cpu_model, cpu_features) = match &spec.cpu_model {
        Some(model) => (model.clone(), CpuFeatures::default()),
        None => (
            best_shared(&own.cpu_models, &peers, |peer| &peer.cpu_models)?,
            peers.iter().fold(own.cpu_features, |all, (it, _)| all.intersection(it.cpu_features)),
        ),
    };
    let hardware_version =
        peers.iter().map(|(peer, _)| peer.hardware_version).fold(own.hardware_version, Ord::min);
    Some(PlatformPin { machine, cpu_model, cpu_features, hardware_version, seed_pci_slot: None })
}

/// Lists the distinct platforms of the hosts that have `labels`, each with its number of hosts.
fn platforms<'a>(state: &'a State, labels: &Labels) -> Vec<(&'a HostPlatform, usize)> {
    let hosts = &state.resources.hosts;
    let candidates = labels.iter().map(|(key, value)| match (key, value) {
        (SITE_LABEL, DEFAULT_SITE) => {
            state.host_ids_in_site(value).union(hosts.ids_with_label(key, value))
        }
        _ => hosts.ids_with_label(key, value),
    });
    let Some(ids) = candidates.min_by_key(imbl::OrdSet::len) else {
        // Platforms sort before all other keys.
        let all = hosts.key_counts().map_while(|(key, count)| match key {
            HostKey::Platform(platform) => Some((&**platform, count)),
            _ => None,
        });
        return all.collect();
    };
    let matching = ids.iter().filter_map(|id| hosts.get(*id));
    let matching =
        matching.filter(|host| labels.first_missing_on_host(&host.meta.labels).is_none());
    let mut counts: Vec<(&HostPlatform, usize)> = Vec::new();
    for platform in matching.filter_map(Host::platform) {
        match counts.iter_mut().find(|(it, _)| std::ptr::eq(*it, platform) || *it == platform) {
            Some((_, count)) => *count += 1,
            None => counts.push((platform, 1)),
        }
    }
    counts
}

/// Lists a host's versions of the machine type of `spec`, newest first. Empty unless that type is
/// an alias.
fn machine_versions(spec: &VmSpec, offer: &HostPlatform) -> Vec<LocalName> {
    let is_wanted = |alias: &LocalName| match &spec.machine {
        Some(machine) => alias == machine,
        None => DEFAULT_MACHINES.contains(&alias.as_str()),
    };
    let Some((_, newest)) = offer.machine_aliases.iter().find(|(alias, _)| is_wanted(alias)) else {
        return Vec::new();
    };
    offer.machines.iter().filter(|it| unversioned(it) == unversioned(newest)).cloned().collect()
}

fn unversioned(machine: &LocalName) -> &str {
    machine.as_str().trim_end_matches(|c: char| c.is_ascii_digit() || c == '.')
}

/// Returns the first of the `candidates` that the fewest `peers` lack.
fn best_shared(
    candidates: &[LocalName],
    peers: &[(&HostPlatform, usize)],
    offered: fn(&HostPlatform) -> &Vec<LocalName>,
) -> Option<LocalName> {
    let lacking = |name: &LocalName| -> usize {
        peers.iter().filter(|(it, _)| !offered(it).contains(name)).map(|(_, hosts)| hosts).sum()
    };
    // Usually all hosts share an early candidate, so the others need not be counted.
    let shared = candidates.iter().find(|name| lacking(name) == 0);
    shared.or_else(|| candidates.iter().min_by_key(|name| lacking(name))).cloned()
}
