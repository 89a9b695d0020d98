//! Handler for `/vm-search`: a sorted range of the matching VMs, with totals.
//!
//! One pass filters and counts the VMs. Only the requested range is sorted and converted to views.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use novacron_api::search::{VmGroup, VmSearchResult, VmSort};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::vm::VmStatus;
use novacron_protocol::{Labels, Name, VmId};
use strum::VariantArray as _;

use crate::api::http::extract::bad_param;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::v1::view;

const TEXT_CHARS_MAX: usize = 256;
const OFFSET_MAX: u64 = 1_000_000;
/// Maximum number of groups, and of label keys, in a response.
const GROUPS_MAX: usize = 1000;

/// Search, sort and count VMs.
///
/// Offsets shift when VMs change. To visit every VM exactly once, use `/vms`.
#[utoipa::path(get, path = "/api/v1/vm-search",
    params(
        ("q" = Option<String>, Query, max_length = 256,
            description = "An id, or words that each occur in the name, host, labels or addresses"),
        ("state" = Option<VmStatus>, Query, description = "Only VMs in this state"),
        ("host" = Option<String>, Query, description = "Only VMs placed on this host: id or name"),
        ("site" = Option<String>, Query, description = "Only VMs in the site of this name"),
        ("label" = Option<Vec<String>>, Query,
            description = "Only VMs with all these labels, each as `key=value`"),
        ("sort" = Option<String>, Query, description = "The order; `name` if omitted"),
        ("descending" = Option<bool>, Query, description = "Reverse the order within each group"),
        ("group_by" = Option<String>, Query, description = "Key of the label to group by"),
        ("offset" = Option<u32>, Query, maximum = 1000000, description = "Number of VMs to skip"),
        ("limit" = Option<u32>, Query, description = "Maximum number of VMs to return"),
        ("all_projects" = Option<bool>, Query,
            description = "Include every project that the caller may read"),
    ),
    responses((status = 200, description = "The matching VMs", body = VmSearchResult)))]
pub(crate) async fn search(mut ctx: RequestContext) -> ApiResult {
    let params = &mut ctx.params;
    let text = params.text("q")?.unwrap_or_default().to_ascii_lowercase();
    if text.chars().count() > TEXT_CHARS_MAX {
        return Err(bad_param("q", format!("must have at most {TEXT_CHARS_MAX} characters")));
    }
    let labels = Labels::from_pairs(params.all("label").iter().map(String::as_str));
    let labels = labels.map_err(|error| bad_param("label", error))?;
    let (host, status) = (params.text("host")?, params.choice("state", &VmStatus::ALL)?);
    let site = params.text("site")?;
    let sort = params.choice("sort", VmSort::VARIANTS)?.unwrap_or_default();
    let (descending, group_by) = (params.flag("descending")?, params.text("group_by")?);
    let offset = params.number("offset", 0..=OFFSET_MAX)?.unwrap_or(0) as usize;
    let (limit, all_projects) = (params.limit()?, params.flag("all_projects")?);
    let read = ctx.read().await?;
    let state = &read.state;
    let host = ctx.host_filter(state, host.as_deref())?;
    let is_readable = ctx.vm_filter(state, all_projects);
    let id = text.trim().parse::<VmId>().ok();

    let (mut rows, mut keys) = (Vec::new(), BTreeSet::new());
    let mut states = BTreeMap::<VmStatus, usize>::new();
    for vm in state.vms().filter(|vm| {
        is_readable(vm)
            && (host.is_none() || vm.status.host == host)
            && (site.is_none() || state.site_of(vm) == site.as_deref())
            && labels.first_missing_in(&vm.meta.labels).is_none()
    }) {
        let host = state.host_of(vm);
        let row = SearchRow {
            vm,
            host: host.map(|host| &host.meta.name),
            status: vm.display_status(&vm.observed(host)),
            group: group_by.as_deref().and_then(|key| vm.meta.labels.value(key)),
        };
        if text.is_empty() || id == Some(vm.meta.id) || row.contains_words(&text) {
            *states.entry(row.status).or_default() += 1;
            if status.is_none_or(|status| status == row.status) {
                keys.extend(vm.meta.labels.iter().map(|(key, _)| key));
                rows.push(row);
            }
        }
    }
    let total = rows.len();
    let groups = if group_by.is_some() { count_groups(&rows) } else { Vec::new() };
    let page = sorted_range(&mut rows, offset, limit, |a, b| a.compare(b, sort, descending));
    let result = VmSearchResult {
        items: page.iter().map(|row| view::vm(state, row.vm)).collect(),
        total,
        states: states.into_iter().map(|(status, count)| (status.to_string(), count)).collect(),
        groups,
        label_keys: keys.into_iter().take(GROUPS_MAX).map(str::to_owned).collect(),
    };
    Ok(ApiResponse::ok(&result).read_from(&read))
}

/// A VM with the derived values by which it is filtered and sorted.
struct SearchRow<'a> {
    vm: &'a Vm,
    host: Option<&'a Name>,
    status: VmStatus,
    group: Option<&'a str>,
}

impl SearchRow<'_> {
    /// `words` must be in lower case.
    fn contains_words(&self, words: &str) -> bool {
        let mut text = format!("{} {}", self.vm.meta.name, self.host.map_or("", Name::as_str));
        text.extend(self.vm.meta.labels.iter().flat_map(|(key, value)| [" ", key, "=", value]));
        let addresses = self.vm.status.seen.iter().flat_map(|seen| &seen.addresses);
        text.extend(addresses.map(|address| format!(" {address}")));
        text.make_ascii_lowercase();
        words.split_whitespace().all(|word| text.contains(word))
    }

    /// Orders the VMs without the label last.
    fn group_key(&self) -> (bool, Option<&str>) {
        (self.group.is_none(), self.group)
    }

    fn compare(&self, other: &Self, sort: VmSort, descending: bool) -> Ordering {
        let (a, b) = (self.vm, other.vm);
        let order = match sort {
            VmSort::Name => Ordering::Equal,
            VmSort::State => self.status.cmp(&other.status),
            VmSort::Host => self.host.cmp(&other.host),
            VmSort::Cpus => a.spec.cpus.cmp(&b.spec.cpus),
            VmSort::Memory => a.spec.memory.cmp(&b.spec.memory),
            VmSort::Created => a.meta.created_at.cmp(&b.meta.created_at),
        };
        let order = order.then_with(|| (&a.meta.name, a.meta.id).cmp(&(&b.meta.name, b.meta.id)));
        let order = if descending { order.reverse() } else { order };
        self.group_key().cmp(&other.group_key()).then(order)
    }
}

fn count_groups(rows: &[SearchRow<'_>]) -> Vec<VmGroup> {
    let mut counts = BTreeMap::<_, usize>::new();
    for row in rows {
        *counts.entry(row.group_key()).or_default() += 1;
    }
    let first = counts.into_iter().take(GROUPS_MAX);
    first.map(|((_, value), count)| VmGroup { value: value.map(str::to_owned), count }).collect()
}

/// Returns up to `limit` items that a full sort would put at `offset`, in linear time plus the time
/// to sort those items.
fn sorted_range<T>(
    items: &mut [T],
    offset: usize,
    limit: usize,
    compare: impl Fn(&T, &T) -> Ordering + Copy,
) -> &[T] {
    if offset >= items.len() {
        return &[];
    }
    items.select_nth_unstable_by(offset, compare);
    let rest = &mut items[offset..];
    let page =
        if limit < rest.len() { rest.select_nth_unstable_by(limit, compare).0 } else { rest };
    page.sort_unstable_by(compare);
    page
}

#[cfg(test)]
mod tests {
    use super::sorted_range;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn range_equals_that_of_a_full_sort(
            mut items in any::<Vec<u8>>(), offset in 0_usize..80, limit in 1_usize..80,
        ) {
            let mut sorted = items.clone();
            sorted.sort_unstable();
            let expected: Vec<u8> = sorted.into_iter().skip(offset).take(limit).collect();
            prop_assert_eq!(sorted_range(&mut items, offset, limit, u8::cmp).to_vec(), expected);
        }
    }
}
