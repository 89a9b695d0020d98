// The live list of VMs.

import { Monitor, Plus, SearchX } from "lucide-react";
import { useState } from "react";
import { type Schema, useAction } from "~/api";
import { formatNumber } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { DEFAULT_SITE } from "~/pages/sites/sites";
import { useVmActions } from "~/pages/vm/actions/useVmActions";
import { Badge, Button, EmptyState, Page, Table, useSelection } from "~/ui";
import { BulkActions } from "./BulkActions";
import { useVmColumns } from "./columns";
import { SORT_KEYS, useVmSearch } from "./search";
import { VmFilters } from "./VmFilters";
import "./vms.css";

type Vm = Schema<"VmView">;

const vmId = (vm: Vm) => vm.id;

function NoVms({ filtered }: { filtered: boolean }) {
  return filtered ? (
    <EmptyState
      icon={SearchX}
      title="No VM matches the filters"
      action={<Button to={paths.vms()}>Clear filters</Button>}
    />
  ) : (
    <EmptyState
      icon={Monitor}
      title="No VMs yet"
      action={<Button to={paths.images()}>Go to images</Button>}
    >
      Upload or pull an image, then create a VM from it.
    </EmptyState>
  );
}

/** The page at `/vms`. */
export default function VmListPage() {
  const { list, summary, filtered, loadAll } = useVmSearch();
  const [sort, onSort] = useUrlState("sort");
  const [visible, setVisible] = useState<Vm[]>([]);
  const hasSites = list.items.some((vm) => vm.site && vm.site !== DEFAULT_SITE);
  const columns = useVmColumns(visible, hasSites);
  const actions = useVmActions();
  const selection = useSelection();
  const selected = list.items.filter((vm) => selection.keys.has(vm.id));
  const selectAll = useAction(loadAll, {
    onSuccess: (vms) => selection.set(new Set(vms.map(vmId))),
  });
  const groupKey = summary?.filters.group_by;
  const groupName = (value?: string | null) =>
    typeof value === "string" ? `${groupKey}=${value}` : `Without ${groupKey}`;
  const groupSizes = new Map(summary?.groups.map((it) => [groupName(it.value), it.count]));
  return (
    <Page
      title="VMs"
      badge={summary && <Badge>{formatNumber(summary.total)}</Badge>}
      actions={
        <Button variant="primary" icon={Plus} to={paths.vmCreate()} needs={["write", "vms"]}>
          Create VM
        </Button>
      }
    >
      <VmFilters summary={summary} />
      <Table
        // The results of other filters start at the top. Sorting keeps the focus on its header.
        key={JSON.stringify({ ...summary?.filters, sort: null, descending: null })}
        fill
        label="VMs"
        list={list}
        rowKey={vmId}
        columns={columns}
        actions={actions.items}
        selection={selection}
        groupBy={groupKey ? (vm) => groupName(vm.labels[groupKey]) : undefined}
        serverOrder={{ sortable: [...SORT_KEYS.keys()], sort, onSort, groupSizes }}
        onVisibleRows={setVisible}
        empty={<NoVms filtered={filtered} />}
      />
      <BulkActions vms={selected} onClear={selection.clear}>
        {selected.length < (list.total ?? 0) && (
          <Button
            variant="ghost"
            small
            busy={selectAll.isPending}
            onClick={() => selectAll.mutate()}
          >
            Select all {formatNumber(list.total)}
          </Button>
        )}
      </BulkActions>
      {actions.dialog}
    </Page>
  );
}
