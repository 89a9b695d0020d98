//! Cached penalties of all hosts for a class of VMs.

use novacron_protocol::Labels;
use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use novacron_protocol::scheduling::rules::Toleration;

use super::table::{BLOCK_ROWS, HostTable};
use crate::scheduler::fit::{ONE, ResourceVector};
use crate::scheduler::score::{HostScorer, count_penalty, load_penalty};

/// The penalty of a host that cannot take the VM. All other sums of penalties are lower.
pub(super) const EXCLUDED: i32 = i32::MAX;
/// Maximum number of cached columns. One takes 4 bytes per host.
const COLUMNS_MAX: usize = 256;

/// The penalties for fit, load and taints of the VMs that agree in the first four fields.
#[derive(Debug)]
pub(super) struct PenaltyColumn {
    wanted: ResourceVector,
    policy: SchedulingPolicySpec,
    host_labels: Labels,
    tolerations: Vec<Toleration>,
    /// The version of the table that the column reflects.
    version: usize,
    pub(super) rows: Vec<i32>,
    /// The lowest penalty in each block of rows.
    pub(super) blocks: Vec<i32>,
}

impl PenaltyColumn {
    fn new(table: &HostTable, scorer: &HostScorer<'_>) -> Self {
        let rows: Vec<i32> = (0..table.rows.len()).map(|at| penalty(table, at, scorer)).collect();
        Self {
            wanted: scorer.wanted,
            policy: scorer.policy,
            host_labels: scorer.vm.spec.host_labels.clone(),
            tolerations: scorer.vm.spec.placement.tolerations.clone(),
            version: table.version,
            blocks: rows.chunks(BLOCK_ROWS).map(lowest).collect(),
            rows,
        }
    }

    fn is_for(&self, scorer: &HostScorer<'_>) -> bool {
        self.wanted == scorer.wanted
            && self.policy == scorer.policy
            && self.host_labels == scorer.vm.spec.host_labels
            && self.tolerations == scorer.vm.spec.placement.tolerations
    }

    fn update(&mut self, table: &HostTable, scorer: &HostScorer<'_>) {
        let Some(changed) = table.changed_since(self.version) else {
            *self = Self::new(table, scorer);
            return;
        };
        for at in changed {
            let (new, block) = (penalty(table, at, scorer), at / BLOCK_ROWS);
            let old = std::mem::replace(&mut self.rows[at], new);
            if new <= self.blocks[block] {
                self.blocks[block] = new;
            } else if old == self.blocks[block] {
                self.blocks[block] = self.rows.chunks(BLOCK_ROWS).nth(block).map_or(new, lowest);
            }
        }
        self.version = table.version;
    }
}

/// The most recently used columns of one table.
#[derive(Debug, Default)]
pub(super) struct ColumnCache(Vec<PenaltyColumn>);

impl ColumnCache {
    /// Returns the up-to-date column for the VM of `scorer`.
    pub(super) fn get(&mut self, table: &HostTable, scorer: &HostScorer<'_>) -> &PenaltyColumn {
        let columns = &mut self.0;
        let at = columns.iter().position(|it| it.is_for(scorer)).unwrap_or_else(|| {
            if columns.len() == COLUMNS_MAX {
                let oldest = (0..COLUMNS_MAX).min_by_key(|at| columns[*at].version);
                columns.swap_remove(oldest.unwrap_or(0));
            }
            columns.push(PenaltyColumn::new(table, scorer));
            columns.len() - 1
        });
        columns[at].update(table, scorer);
        &columns[at]
    }
}

fn lowest(penalties: &[i32]) -> i32 {
    penalties.iter().copied().fold(EXCLUDED, i32::min)
}

fn penalty(table: &HostTable, at: usize, scorer: &HostScorer<'_>) -> i32 {
    let (row, spec, wanted) = (&table.rows[at], &scorer.vm.spec, scorer.wanted);
    let taints = || row.taints.iter().filter(|taint| !spec.placement.tolerates(taint));
    let may_fit = row.is_open
        && row.space.holds(wanted)
        && taints().all(|taint| taint.soft)
        && spec.host_labels.first_missing_on_host(&row.labels).is_none();
    if !may_fit {
        return EXCLUDED;
    }
    let SchedulingPolicySpec { strategy, weights, .. } = scorer.policy;
    let (fit, _) = row.space.rate(&table.cluster, strategy, wanted);
    let load = load_penalty(row.load.utilisation(&row.space, row.threads, wanted));
    let sum = i64::from(weights.fit) * (ONE - fit)
        + i64::from(weights.load) * load
        + i64::from(weights.rules) * count_penalty(taints().count() as u32);
    sum as i32
}
