//! The compact copy of the hosts, with a log of the rows that changed.

use std::collections::{BTreeMap, VecDeque};

use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::scheduling::rules::{FailureDomain, Taint};
use novacron_protocol::{HostId, ImageId, Labels};

use crate::forecast::Forecasts;
use crate::resources::host::{DomainId, Host};
use crate::resources::vm::Vm;
use crate::scheduler::fit::{ClusterShape, HostSpace, capacity_of};
use crate::scheduler::score::{ForecastLoad, threads_of};
use crate::state::State;

/// The number of rows in a block, which is one word of a bitmap.
pub(super) const BLOCK_ROWS: usize = 64;

/// What the index knows about one host.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HostRow {
    /// False if the host takes no VM at all, or is a cloud host.
    pub(super) is_open: bool,
    pub(super) space: HostSpace,
    pub(super) threads: i64,
    pub(super) load: ForecastLoad,
    pub(super) labels: Labels,
    pub(super) taints: Vec<Taint>,
}

impl HostRow {
    fn new(cluster: &ClusterShape, host: &Host, load: ForecastLoad) -> Self {
        Self {
            is_open: host.is_schedulable()
                && host.cloud().is_none()
                && (host.status.allocated.vms as usize) < VMS_PER_HOST_MAX,
            space: HostSpace::new(cluster, host, &host.status.allocated),
            threads: threads_of(host),
            load,
            labels: host.meta.labels.clone(),
            taints: host.spec.taints.clone(),
        }
    }
}

/// Numbers the failure domains of one level.
#[derive(Debug)]
pub(super) struct DomainNumbers {
    /// The domains in ascending order. A domain's number is its position.
    pub(super) ids: Vec<DomainId>,
    /// The number of each row's domain, or `ids.len()` if the host is in none.
    pub(super) of_row: Vec<u32>,
}

impl DomainNumbers {
    fn new(state: &State, topology: FailureDomain) -> Self {
        let mut ids: Vec<DomainId> = state.hosts().filter_map(|it| it.domain(topology)).collect();
        ids.sort_unstable();
        ids.dedup();
        let number = |host: &Host| ids.binary_search(&host.domain(topology)?).ok();
        let of_row = state.hosts().map(|host| number(host).unwrap_or(ids.len()) as u32).collect();
        Self { ids, of_row }
    }
}

/// All hosts, in id order.
#[derive(Debug)]
pub(super) struct HostTable {
    pub(super) cluster: ClusterShape,
    pub(super) ids: Vec<HostId>,
    pub(super) rows: Vec<HostRow>,
    pub(super) racks: DomainNumbers,
    pub(super) sites: DomainNumbers,
    /// For each image in use, a bitmap of the rows that have a VM with it.
    pub(super) images: BTreeMap<ImageId, Vec<u64>>,
    /// The number of row changes so far.
    pub(super) version: usize,
    /// The rows of the latest changes, newest first. It has at most as many entries as the table.
    changed: VecDeque<usize>,
}

impl HostTable {
    pub(super) fn new(state: &State, forecasts: &Forecasts) -> Self {
        let cluster = ClusterShape::of(state);
        let row = |host| HostRow::new(&cluster, host, ForecastLoad::default());
        let mut table = Self {
            cluster,
            ids: state.hosts().map(|host| host.meta.id).collect(),
            rows: state.hosts().map(row).collect(),
            racks: DomainNumbers::new(state, FailureDomain::Rack),
            sites: DomainNumbers::new(state, FailureDomain::Site),
            images: BTreeMap::new(),
            version: 0,
            changed: VecDeque::new(),
        };
        state.vms().for_each(|vm| table.add_vm(vm, forecasts));
        table
    }

    /// Applies the difference between two states. Returns `None` if the table must be rebuilt,
    /// because a host was added, removed, resized or moved to another failure domain.
    pub(super) fn updated(mut self, old: &State, new: &State, loads: &Forecasts) -> Option<Self> {
        for change in new.resources.hosts.changes_since(&old.resources.hosts) {
            let fixed =
                |host: &Host| (capacity_of(host), host.status.location, host.cloud().is_some());
            if fixed(change.old?) != fixed(change.new?) {
                return None;
            }
            self.update_host(change.new?);
        }
        for change in new.resources.vms.changes_since(&old.resources.vms) {
            let indexed = |vm: &Vm| {
                let hosts = (vm.status.host, vm.hosts().last(), vm.destination());
                (hosts, vm.spec.image, ForecastLoad::of(loads, vm))
            };
            if change.old.map(indexed) == change.new.map(indexed) {
                continue;
            }
            if let Some(vm) = change.old {
                self.remove_vm(new, vm, loads);
            }
            if let Some(vm) = change.new {
                self.add_vm(vm, loads);
            }
        }
        Some(self)
    }

    /// Lists the rows that changed after `version`, or returns `None` if the log is too short.
    pub(super) fn changed_since(&self, version: usize) -> Option<impl Iterator<Item = usize>> {
        let count = self.version - version;
        (count <= self.changed.len()).then(|| self.changed.iter().take(count).copied())
    }

    pub(super) fn update_host(&mut self, host: &Host) {
        let Some(at) = self.row_of(host.meta.id) else { return };
        let row = HostRow::new(&self.cluster, host, self.rows[at].load);
        if row != self.rows[at] {
            self.rows[at] = row;
            self.log_change(at);
        }
    }

    /// Records the image and the forecast load of `vm` on its hosts.
    pub(super) fn add_vm(&mut self, vm: &Vm, forecasts: &Forecasts) {
        self.add_load(vm, forecasts, 1);
        let blocks = self.rows.len().div_ceil(BLOCK_ROWS);
        for host in vm.hosts() {
            let (Some(image), Some(at)) = (vm.spec.image, self.row_of(host)) else { continue };
            let bitmap = self.images.entry(image).or_insert_with(|| vec![0; blocks]);
            bitmap[at / BLOCK_ROWS] |= 1 << (at % BLOCK_ROWS);
        }
    }

    /// Reverts [`Self::add_vm`] for a version of a VM that is no longer in `state`.
    fn remove_vm(&mut self, state: &State, vm: &Vm, forecasts: &Forecasts) {
        self.add_load(vm, forecasts, -1);
        let Some(image) = vm.spec.image else { return };
        let lacks_image =
            |host: &HostId| state.vms_on(*host).all(|it| it.spec.image != Some(image));
        for host in vm.hosts().filter(lacks_image) {
            if let (Some(at), Some(bitmap)) = (self.row_of(host), self.images.get_mut(&image)) {
                bitmap[at / BLOCK_ROWS] &= !(1 << (at % BLOCK_ROWS));
                if bitmap.iter().all(|word| *word == 0) {
                    self.images.remove(&image);
                }
            }
        }
    }

    fn add_load(&mut self, vm: &Vm, forecasts: &Forecasts, sign: i64) {
        let load = ForecastLoad::of(forecasts, vm);
        if load != ForecastLoad::default()
            && let Some(at) = vm.destination().and_then(|host| self.row_of(host))
        {
            self.rows[at].load = self.rows[at].load.plus(load, sign);
            self.log_change(at);
        }
    }

    fn row_of(&self, host: HostId) -> Option<usize> {
        self.ids.binary_search_by_key(&DomainId::from(host), |id| (*id).into()).ok()
    }

    fn log_change(&mut self, row: usize) {
        self.version += 1;
        self.changed.push_front(row);
        self.changed.truncate(self.rows.len());
    }
}
