//! Brings the records of VMs up to date after their site has failed them over by itself.

use novacron_protocol::site::register::{Ownership, TakeoverCause};
use novacron_protocol::vm::{
    DiskOrigin, DiskRetention, HaPolicy, LocalOverride, TargetState, VmSpec,
};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::site::FailoverDisks;
use novacron_protocol::{ByteCount, HostId, VcpuCount, VmId};

use crate::apply::transaction::Transaction;
use crate::command::ReportedTakeover;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::operation::OperationStatus;
use crate::resources::vm::Vm;
use crate::resources::vm::replica::format_minute;
use crate::state::TakeoverNews;
use crate::store::Manifest;

impl Transaction<'_> {
    pub(super) fn learn_takeover(&mut self, reporter: HostId, takeover: &ReportedTakeover) {
        match self.takeover_news(reporter, takeover.vm, &takeover.ownership) {
            Some(TakeoverNews::Newer) => drop(self.follow_takeover(takeover)),
            Some(TakeoverNews::Overtaken) => self.undo_takeover(takeover.vm, &takeover.ownership),
            Some(TakeoverNews::Unreported) => {
                self.update_host(reporter, |status| status.needs_resync = true);
            }
            None => {}
        }
    }

    fn follow_takeover(
        &mut self,
        &ReportedTakeover { vm: id, ownership, request }: &ReportedTakeover,
    ) -> Option<()> {
        let before = self.vm(id)?.clone();
        let (Ownership { epoch, host, standby: former, .. }, (at, cause)) =
            (ownership, ownership.takeover?);
        let is_former_up = self.is_connected(former) || self.answering_peer(former).is_some();
        // A host that reasserts its own VM can name any host, and has no say over other sites.
        let is_partner = before.status.has_been_on(former)
            || self.host(former).map(Host::site_name) == self.site_of(&before);
        let has_moved = before.status.host != Some(host) || !ownership.has_disks;
        if has_moved {
            self.reassign(&before, &ownership);
            self.taken_over_at.insert(id, at);
        }
        self.update_vm(id, |status| status.epoch = epoch);
        self.touch(id);
        if is_partner {
            self.keep_old_copy(former, DesiredVm { epoch, ..before.desired() });
        }
        if is_partner && has_moved && before.spec.replicate.is_some() {
            // The new host has been replicating to the former one, if that is up.
            self.change_replicas(id, |replicas| replicas.remove(former));
            if is_former_up || before.spec.is_synchronous() {
                self.replicate_to_former_host(id, former);
            }
        }
        // No lease record shows such a takeover, so the former host's peers must hold it off.
        // A host that was off counts as connected until the leader notices its silence.
        let may_be_off = cause == TakeoverCause::Bmc
            && self.host(host).is_some_and(|it| it.status.lease.unreachable.contains(&former));
        if is_partner && cause != TakeoverCause::Vote && (may_be_off || !is_former_up) {
            self.update_host(former, |status| status.fence = status.generation);
        }
        let (to, from) = (self.host_name(Some(host)), self.host_name(Some(former)));
        let why = match cause {
            TakeoverCause::Vote => format!("the site revoked the lease of host {from}"),
            TakeoverCause::Bmc => format!("the BMC of host {from} reported that it was off"),
            TakeoverCause::Operator => format!("host {from} was declared to be off"),
        };
        let (kind, message) = match has_moved {
            true => (
                EventKind::VmFailedOver,
                format!("{before} failed over to host {to} {}: {why}", self.disk_source(&before)),
            ),
            false => {
                (EventKind::VmChanged, format!("{before} is on host {to} after a takeover: {why}"))
            }
        };
        self.record_offline(host, at, kind, ResourceId::Vm(id), &message);
        if let Some(request) = request.filter(|it| before.accepts_override(it)) {
            let revision = self.vm(id)?.status.revision;
            let _ = self.adopt_override(host, id, &LocalOverride { revision, ..request });
        }
        Some(())
    }

    /// Moves the record of `vm` to the host of `ownership`, with the disks that it has or is making.
    fn reassign(&mut self, vm: &Vm, ownership: &Ownership) -> Option<()> {
        let (id, host) = (vm.meta.id, ownership.host);
        self.evict(id, vm.status.host?);
        // Revisions come from a counter of the VM's host, and the new host has the old one's.
        self.update_host(host, |status| {
            status.generation = status.generation.max(vm.status.revision);
            status.leftovers.retain(|it| it.id != id);
        });
        self.assign_host(id, host);
        let evicted = self.vm(id)?.status.restore.clone();
        if let Some(unfinished) = vm
            .status
            .restore
            .as_ref()
            .filter(|it| evicted.as_ref().is_some_and(|own| own.id == it.id))
        {
            let reason = "the host was lost during the restore".to_owned();
            self.end_operation(unfinished.id, OperationStatus::Failed { reason });
        }
        let planned = match vm.status.standby.as_ref().map(|it| &it.plan.disks) {
            Some(FailoverDisks::Backup(restore)) => Some(restore.clone()),
            _ => evicted,
        };
        let has_shared_disks = self.are_disks_shared(vm);
        let (origin, disks_created, restore) = match planned {
            _ if ownership.has_disks => (DiskOrigin::Image, true, None),
            _ if vm.spec.replicate.is_some() => (DiskOrigin::Replica, false, None),
            Some(restore) => {
                (DiskOrigin::Backup, false, Some(restore.for_takeover(id, ownership.epoch).into()))
            }
            None => (DiskOrigin::Image, has_shared_disks, None),
        };
        self.update_vm(id, |status| {
            (status.origin, status.disks_created, status.restore) =
                (origin, disks_created, restore);
            status.hardware_revision = vm.status.hardware_revision;
            status.standby = None;
        });
        Some(())
    }

    /// Describes the disks with which `vm`, as it was before its takeover, has started.
    fn disk_source(&self, vm: &Vm) -> String {
        match vm.status.standby.as_ref().map(|it| &it.plan.disks) {
            _ if vm.spec.is_synchronous() => "from its synchronous replica".to_owned(),
            // Replication goes on while the site is cut off.
            _ if vm.spec.replicate.is_some() => {
                match vm.status.replicas.complete().and_then(|it| it.at).map(format_minute) {
                    Some(at) => format!("from its replica of {at} or later"),
                    None => "from its replica".to_owned(),
                }
            }
            Some(FailoverDisks::Backup(restore)) => {
                match self.backup_at(restore.repository, restore.manifest) {
                    Some(backup) => format!("from {backup} or a later one"),
                    None => "from a backup".to_owned(),
                }
            }
            _ if vm.spec.ha == HaPolicy::Restore => "from a backup".to_owned(),
            _ if self.are_disks_shared(vm) => "with its shared disks".to_owned(),
            _ => "with fresh disks".to_owned(),
        }
    }

    /// Handles a host that took a VM over after the control plane had moved or deleted it.
    fn undo_takeover(&mut self, id: VmId, ownership: &Ownership) {
        let host = ownership.host;
        // The host gets no secret of a VM that is not its own.
        let known = self.vm(id).or_else(|| self.deleted_vm(id)).filter(|vm| {
            vm.status.has_been_on(host) || self.site_of(vm) == self.host(host).map(Host::site_name)
        });
        let unknown = || {
            let spec = VmSpec::new(VcpuCount(1), ByteCount::mib(64), None);
            let desired = self.new_object(Manifest::unnamed(id, spec)).desired();
            DesiredVm { project: self.project_for_unknown_owner(), ..desired }
        };
        let copy = DesiredVm { epoch: ownership.epoch, ..known.map_or_else(unknown, Vm::desired) };
        let message = format!(
            "host {} took over VM {}, which had been moved or deleted; that copy is forced off, and \
             its disks are kept in the trash",
            self.host_name(Some(host)),
            copy.name
        );
        let object = if known.is_some() { ResourceId::Vm(id) } else { ResourceId::Host(host) };
        self.keep_old_copy(host, copy);
        let at = ownership.takeover.map(|(at, _)| at).unwrap_or_default();
        self.record_offline(host, at, EventKind::VmRanTwice, object, &message);
    }

    /// Tells `host` to move its copy of a VM to the trash.
    fn keep_old_copy(&mut self, host: HostId, copy: DesiredVm) {
        if self.vm(copy.id).is_some_and(|vm| vm.hosts().any(|own| own == host)) {
            return;
        }
        self.update_host(host, |status| status.leftovers.retain(|it| it.id != copy.id));
        self.touch_host(host);
        // The entry of a deletion is for the disks of the VM's new host.
        let copy = DesiredVm { retention: DiskRetention::All, trash: None, ..copy };
        self.add_leftover(host, copy, TargetState::Absent);
    }
}
