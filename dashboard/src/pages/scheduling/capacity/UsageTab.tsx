// The resources that each project reserved in a period, and their cost.

import { IDLE_POLL_MS, type Schema, useApi, useProject } from "~/api";
import { useUrlState } from "~/lib/url-state";
import { type Column, Loaded, Table, TextField } from "~/ui";

type Usage = Schema<"ProjectUsageTotals">;

function amount(header: string, digits: number, value: (row: Usage) => number): Column<Usage> {
  const format = { minimumFractionDigits: digits, maximumFractionDigits: digits };
  const cell = (row: Usage) => value(row).toLocaleString(undefined, format);
  return { header, align: "end", sortBy: value, cell };
}

const HOURS = [
  amount("VM hours", 1, (it) => it.vm_hours),
  amount("vCPU hours", 1, (it) => it.vcpu_hours),
  amount("Memory GiB h", 1, (it) => it.memory_gib_hours),
  amount("Disk GiB h", 1, (it) => it.disk_gib_hours),
  amount("Device hours", 1, (it) => it.device_hours),
];

const COLUMNS: Column<Usage>[] = [
  { header: "Project", cell: (it) => it.project, sortBy: (it) => it.project },
  ...HOURS.map((column) => ({ ...column, secondary: true })),
  amount("Cost", 2, (it) => Number(it.cost)),
  amount("Now per month", 2, (it) => Number(it.current.monthly)),
];

/** Shows the selected project, or all projects whose VMs the user may read. */
export function UsageTab() {
  const [from, setFrom] = useUrlState("from");
  const [to, setTo] = useUrlState("to");
  const query = { ...useProject().scope, from: from || undefined, to: to || undefined };
  const usage = useApi("/api/v1/usage", { query }, { pollMs: IDLE_POLL_MS, keepPrevious: true });
  return (
    <>
      <div className="row">
        <TextField label="First day" name="from" type="date" value={from} onChange={setFrom} />
        <TextField label="Last day" name="to" type="date" value={to} onChange={setTo} />
      </div>
      <p className="muted">
        Resources reserved by VMs, including deleted ones, at the prices of their host groups. Days
        are in UTC, and the default period is 30 days.
      </p>
      <Loaded query={usage}>
        {({ items }) => (
          <Table fill label="Usage" rows={items} rowKey={(it) => it.project} columns={COLUMNS} />
        )}
      </Loaded>
    </>
  );
}
