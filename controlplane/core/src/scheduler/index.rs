//! An index of hosts for placing many VMs quickly.
//!
//! The hosts are rows of a table. For each recent class of VMs, a column caches the penalties that
//! depend only on the class and the host. A query adds the penalties of one VM's rules and image,
//! and skips each block of rows whose lowest cached penalty cannot win. The filter confirms the
//! result, so the index need not know every hard constraint.

mod column;
mod query;
mod table;

use std::collections::BTreeSet;

use novacron_protocol::scheduling::cloud::CloudPolicy;
use novacron_protocol::{HostId, VmId};

use self::column::ColumnCache;
use self::query::HostQuery;
use self::table::HostTable;
use super::score::HostScorer;
use super::search;
use crate::constraints::filter::reasons_against_with;
use crate::forecast::Forecasts;
use crate::resources::vm::Vm;
use crate::state::State;

/// A scratch copy of the cluster state with an index of its hosts.
///
/// Call [`Self::sync`] with each new state, then [`Self::choose`] and [`Self::assume_placed`] for
/// each VM. The choice is always the first host of [`explain`](super::explain).
#[derive(Debug, Default)]
pub struct HostIndex {
    state: State,
    forecasts: Forecasts,
    /// Built on first use, and again after a change that affects all rows.
    table: Option<HostTable>,
    columns: ColumnCache,
}

impl HostIndex {
    pub fn new(state: &State) -> Self {
        Self { state: state.clone(), ..Self::default() }
    }

    /// The last synchronised state, with the placements that were assumed since.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Replaces the state and forgets assumed placements, in time proportional to the difference.
    pub fn sync(&mut self, state: &State) {
        let earlier = std::mem::replace(&mut self.state, state.clone());
        self.table = self.table.take().and_then(|it| it.updated(&earlier, state, &self.forecasts));
    }

    /// Sets the load forecasts. Without any, hosts are ranked by reservations.
    pub fn set_forecasts(&mut self, forecasts: Forecasts) {
        if (forecasts.at(), forecasts.len()) != (self.forecasts.at(), self.forecasts.len()) {
            self.forecasts = forecasts;
            self.table = None;
        }
    }

    /// Returns the best host for `vm` other than the `excluded` ones, or `None` if no host can take
    /// it. `vm` need not be stored in the state.
    pub fn choose(&mut self, vm: &Vm, excluded: &BTreeSet<HostId>) -> Option<HostId> {
        let Self { state, forecasts, table, columns } = self;
        if state.may_run_already(vm) {
            return None;
        }
        let table = table.get_or_insert_with(|| {
            *columns = ColumnCache::default();
            HostTable::new(state, forecasts)
        });
        let scorer = HostScorer::with_shape(state, forecasts, vm, table.cluster);
        // The columns do not cover cloud hosts, or what a VM keeps from an earlier host.
        let has_history = vm.status.host.is_some()
            || vm.status.pin.is_some()
            || vm.status.replicas.iter().next().is_some()
            || forecasts.vm(vm.meta.id).is_some();
        if has_history || vm.spec.placement.cloud != CloudPolicy::Never {
            return search::best_start(state, &scorer, excluded);
        }
        let query = HostQuery::new(table, columns.get(table, &scorer), &scorer);
        let is_feasible = |id: &HostId| {
            let takes = |host| reasons_against_with(state, vm, host, &scorer.rules).is_empty();
            !excluded.contains(id) && state.host(*id).is_some_and(takes)
        };
        Some(query.best()?).filter(is_feasible).or_else(|| query.ranked().find(is_feasible))
    }

    /// Assigns a stored VM to `host` and reserves its resources, for the following choices.
    pub fn assume_placed(&mut self, vm: VmId, host: HostId) {
        if self.state.vm(vm).is_some_and(|vm| vm.status.host.is_some()) {
            let mut moved = self.state.clone();
            moved.assume_placed(vm, host);
            return self.sync(&moved);
        }
        self.state.assume_placed(vm, host);
        if let (Some(table), Some(vm), Some(host)) =
            (&mut self.table, self.state.vm(vm), self.state.host(host))
        {
            table.update_host(host);
            table.add_vm(vm, &self.forecasts);
        }
    }
}
