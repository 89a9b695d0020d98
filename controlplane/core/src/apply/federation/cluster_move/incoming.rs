//! The destination cluster's side of a move.

use std::collections::BTreeSet;
use std::net::IpAddr;

use novacron_protocol::federation::migration::MoveOffer;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::vm::{DiskRetention, StopMode, TargetState, VmSpec};
use novacron_protocol::{ClusterId, Generation, HostId, Name, VmId};

use crate::apply::transaction::{HostPurpose, Transaction};
use crate::command::{NewVm, StartPolicy};
use crate::constraints::{self, FilterReason, platform};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::identity::access::added_host_powers;
use crate::resources::vm::Vm;
use crate::resources::vm::cluster_move::{ClusterMove, FinishedMove, MoveEnd, MoveKey, MovePhase};
use crate::state::State;
use crate::store::DEFAULT_PROJECT;

/// Highest counter that a peer may offer, so that this cluster can go on incrementing it.
const COUNTER_MAX: u32 = u32::MAX - (1 << 24);
/// Number of ended incoming moves that a cluster remembers.
const ENDED_INCOMING_MOVES_MAX: usize = 4_096;
/// The MTU, in bytes, of a guest that is not told one.
const DEFAULT_MTU: u16 = 1500;
/// Number of hosts that a refusal names.
const HOSTS_NAMED_MAX: usize = 5;

impl State {
    /// Checks that the role of the peer `cluster` allows creating a VM with `spec` in `project`.
    pub(crate) fn check_peer_spec(
        &self,
        cluster: ClusterId,
        project: &Name,
        spec: &VmSpec,
    ) -> Result<(), Rejection> {
        let chosen_mac = self.adds_external_mac(None, spec).then_some(AccessKind::HostBridges);
        let powers = added_host_powers(None, spec).chain(chosen_mac);
        let mut needed = std::iter::once(AccessKind::Vms).chain(powers);
        match needed.find(|kind| !self.peer_allows(cluster, Verb::Write, *kind, project)) {
            Some(kind) => Err(conflict!(
                "the peer does not grant the permission `write {kind}` in project {project}"
            )),
            None => Ok(()),
        }
    }

    /// Checks that the peer `cluster` may migrate a VM with `spec` into `project`.
    pub(crate) fn check_peer_may_send(
        &self,
        cluster: ClusterId,
        project: &Name,
        spec: &VmSpec,
    ) -> Result<(), Rejection> {
        if !self.peer_cluster(cluster).is_some_and(|peer| peer.spec.accept_migrations) {
            return Err(conflict!(
                "the peer does not accept migrations from this cluster; its administrator can \
                 allow them with `novacron peer edit --accept-migrations`"
            ));
        }
        self.check_peer_spec(cluster, project, spec)
    }
}

impl Transaction<'_> {
    /// Stores a peer's VM on a host that may not run it before the handover.
    pub(super) fn accept_move(&mut self, key: MoveKey, offer: &MoveOffer) -> ApplyResult {
        self.check_peer_may_send(key.cluster, &offer.project, &offer.spec)?;
        if self.cluster_move(key).is_some() || self.finished_move(key).is_some() {
            return Ok(Outcome::Done);
        }
        if self.ended_incoming_moves.contains(&(key.cluster, key.id)) {
            return Err(conflict!("migration {} has already ended", key.id));
        }
        // A record of the arrival would replace that of another move with this id.
        if self.finished_moves.contains_key(&key.id)
            || self.cluster_moves().any(|(_, moving)| moving.id == key.id)
        {
            return Err(conflict!("migration id {} is in use", key.id));
        }
        self.check_move_count()?;
        self.target_project = Some(offer.project.clone());
        let mut vm = self.offered_vm(key, offer)?;
        let warning = self.keep_guest_network(&mut vm, offer)?;
        let host = self.choose_receiver(&vm, offer)?;

        let peer = self.peer_cluster(key.cluster);
        let peer = peer.ok_or_else(|| Rejection::not_found(format!("peer {}", key.cluster)))?;
        vm.status.cluster_move = Some(Box::new(ClusterMove {
            id: key.id,
            cluster: key.cluster,
            cluster_name: peer.meta.name.clone(),
            phase: MovePhase::Receiving { attempt: offer.attempt, from: offer.host, warning },
            auto_converge: false,
        }));
        self.insert_vm(vm);
        // The guest and its snapshots record revisions from the source host's counter, so later
        // ones must be higher. No counter may pass the time in microseconds, from which a restored
        // control plane counts.
        let newest = offer.revision.min(Generation(self.clock.0.saturating_mul(1000)));
        self.update_host(host, |status| status.generation = status.generation.max(newest));
        self.assign_host(key.vm, host);
        self.update_vm(key.vm, |status| {
            status.hardware_revision = offer.hardware_revision.min(newest);
            status.arrival_revision = offer.defined_revision.min(newest);
        });
        self.emit_move(key.vm, EventKind::VmMigrating, "is migrating from");
        Ok(Outcome::Done)
    }

    /// Builds the record of an offered VM, with all the checks of a new VM.
    fn offered_vm(&self, key: MoveKey, offer: &MoveOffer) -> Result<Vm, Rejection> {
        check_offer(offer)?;
        if self.recovery_plan_of(key.vm).is_some() {
            return Err(conflict!("the VM belongs to a recovery plan of the peer"));
        }
        let mut spec = Box::new(offer.spec.clone());
        // A secret with the same name in this cluster is another secret.
        spec.cloud_init.user_data_secret = None;
        let boot_media = self.check_spec(&offer.project, &spec)?;
        let (name, start) = (offer.name.clone(), StartPolicy::LeaveStopped);
        let new = NewVm { id: key.vm, name, spec, start, operation: key.id };
        let mut vm = self.new_vm(&new, boot_media)?;
        if let Some(cause) = self.unmovable_disk(&vm) {
            return Err(conflict!("{cause}"));
        }
        self.check_mac_addresses(&vm, &vm.spec, &[])?;
        if self.is_domain_name_taken(&offer.domain_name) {
            return Err(conflict!("another VM has the libvirt domain name {}", offer.domain_name));
        }
        let is_implied =
            offer.domain_name == offer.name && offer.project.as_str() == DEFAULT_PROJECT;
        let status = &mut vm.status;
        status.domain_name = (!is_implied).then(|| offer.domain_name.clone());
        status.pin.clone_from(&offer.pin);
        status.has_secure_boot_keys = offer.has_secure_boot_keys;
        (status.attempts, status.restarts) = (offer.attempt, offer.restarts);
        (status.actions, status.target) = (offer.actions, offer.target);
        status.migrated_at = Some(self.clock);
        if offer.target == TargetState::Stopped {
            // A stopped VM arrives as a paused guest, which cannot respond to an ACPI shutdown.
            status.stop_mode = StopMode::Force;
        }
        Ok(vm)
    }

    /// Gives `vm` its former addresses where possible. Returns a warning about the others.
    fn keep_guest_network(
        &self,
        vm: &mut Vm,
        offer: &MoveOffer,
    ) -> Result<Option<String>, Rejection> {
        for port in vm.status.ports.iter().filter(|_| offer.target != TargetState::Stopped) {
            let offered = offer.ports.iter().find(|offered| offered.slot == port.slot);
            let mtu = offered.map_or(DEFAULT_MTU, |offered| offered.mtu);
            if mtu != port.mtu {
                return Err(conflict!(
                    "network {} has MTU {}, but the running guest uses {mtu}; stop the VM first",
                    port.network_name,
                    port.mtu
                ));
            }
        }
        let addresses = offer
            .ports
            .iter()
            .flat_map(|port| port.addresses.iter().map(|address| (port.slot, *address)));
        let lost = self.keep_addresses(vm, &Vec::from_iter(addresses));
        let lost = Vec::from_iter(lost.iter().map(IpAddr::to_string)).join(", ");
        Ok((!lost.is_empty())
            .then(|| format!("the VM cannot keep {lost}; renew its DHCP lease or restart it")))
    }

    /// Chooses the best host among those that can take over the guest.
    fn choose_receiver(&self, vm: &Vm, offer: &MoveOffer) -> Result<HostId, Rejection> {
        let obstacle = |host: &Host| {
            let from = offer.platform.as_ref();
            let mismatch = from.and_then(|from| platform::takeover_mismatch(vm, from, host));
            let unreachable = host.address().is_none().then_some(FilterReason::NoAddress);
            mismatch.map(FilterReason::Platform).or(unreachable)
        };
        let excluded =
            self.hosts().filter(|host| host.cloud().is_some() || obstacle(host).is_some());
        let excluded = BTreeSet::from_iter(excluded.map(|host| host.meta.id));
        self.choose_host(self, vm, HostPurpose::Start { excluded: &excluded }).ok_or_else(|| {
            let describe = |host: &Host| {
                let mut reasons = constraints::reasons_against(self, vm, host);
                if reasons.is_empty() {
                    reasons.extend(obstacle(host));
                }
                let reasons =
                    Vec::from_iter(reasons.iter().map(FilterReason::without_host_details));
                format!("{host}: {}", reasons.join("; "))
            };
            let own = self.hosts().filter(|host| host.cloud().is_none());
            let hosts = Vec::from_iter(own.take(HOSTS_NAMED_MAX).map(describe));
            let message = match hosts.is_empty() {
                true => "the peer has no hosts".to_owned(),
                false => format!("no host can take the VM: {}", hosts.join(" / ")),
            };
            Rejection::new(RejectionCode::Infeasible, message)
        })
    }

    /// Makes a VM that has arrived an ordinary VM of this cluster.
    pub(super) fn finish_incoming(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let (Some(host), Some(moving)) = (vm.status.host, &vm.status.cluster_move) else { return };
        let (move_id, cluster) = (moving.id, moving.cluster);
        if self.peer_cluster(cluster).is_some() {
            let finished = FinishedMove { vm: id, cluster, host, end: MoveEnd::Arrived };
            self.finished_moves.insert(move_id, finished);
        }
        self.refuse_late_offers(id);
        self.emit_move(id, EventKind::VmMigrated, "migrated from");
        self.set_move_phase(id, None);
        self.update_vm(id, |status| status.lease_generation = status.revision);
    }

    /// Keeps a VM whose guest did not arrive, stopped. Its disks may be incomplete, so this is not
    /// recorded as an arrival, after which the source would delete its own.
    pub(super) fn keep_failed_arrival(&mut self, id: VmId) {
        self.refuse_late_offers(id);
        self.emit_move(id, EventKind::VmChanged, "is stopped, with possibly incomplete disks from");
        self.update_vm(id, |status| status.target = TargetState::Stopped);
        self.set_move_phase(id, None);
        self.update_vm(id, |status| status.lease_generation = status.revision);
    }

    /// Removes a VM that stays in its source cluster.
    pub(super) fn discard_incoming(&mut self, id: VmId, retention: DiskRetention) {
        self.refuse_late_offers(id);
        self.emit_move(id, EventKind::VmChanged, "did not arrive from");
        self.remove_copy(id, retention, None);
    }

    /// Records that the incoming move of a VM is ending. Delayed copies of `Prepare` and `Commit`
    /// would otherwise make this cluster the owner of a VM that it no longer has.
    fn refuse_late_offers(&mut self, id: VmId) {
        let moving = self.vm(id).and_then(|vm| vm.status.cluster_move.as_ref());
        let Some(ended) = moving.map(|moving| (moving.cluster, moving.id)) else { return };
        if self.ended_incoming_moves.len() >= ENDED_INCOMING_MOVES_MAX {
            self.ended_incoming_moves.pop_front();
        }
        self.ended_incoming_moves.push_back(ended);
    }
}

/// Checks the parts of an offer that the spec of a new VM does not have.
fn check_offer(offer: &MoveOffer) -> Result<(), Rejection> {
    let spec = &offer.spec;
    let problems = [
        (spec.image.is_none(), "it has no image"),
        (!spec.dedicated.is_empty(), "it has dedicated resources"),
        (offer.target == TargetState::Absent, "it is being deleted"),
        (
            offer.attempt.max(offer.restarts).max(offer.actions) > COUNTER_MAX,
            "a counter is too high",
        ),
        (
            offer.ports.len() > spec.networks.len()
                || offer.ports.iter().any(|port| port.addresses.len() > 2),
            "it has more addresses than its NICs can have",
        ),
    ];
    match problems.into_iter().find(|(applies, _)| *applies) {
        Some((_, problem)) => Err(Rejection::invalid("spec", format!("invalid VM: {problem}"))),
        None => Ok(()),
    }
}
