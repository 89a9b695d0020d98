// The columns of the VM list.

import { RotateCw } from "lucide-react";
import { Link } from "react-router";
import { type Schema, useMetrics, useProject } from "~/api";
import { formatBytes, formatPercent, MISSING } from "~/lib/format";
import { useDebounced, usePhoneLayout, useWiderThan } from "~/lib/hooks";
import { paths } from "~/lib/paths";
import { type Column, Sparkline, StateBadge, Time } from "~/ui";
import { FilterLink } from "./VmFilters";

type Vm = Schema<"VmView">;

const SPARKLINE_RANGE_MS = 15 * 60_000;
/** The least share of the vCPUs that fills a sparkline, so that an idle VM looks flat. */
const SPARKLINE_SCALE_MIN = 0.1;

function State({ vm }: { vm: Vm }) {
  const reason = vm.observed.kind === "known" ? vm.observed.reason : undefined;
  return (
    <span className="vm-cell">
      <StateBadge state={vm.migration ? "migrating" : vm.state} title={reason ?? undefined} />
      {vm.needs_restart && (
        <span
          className="vm-needs-restart"
          role="img"
          aria-label="Needs restart"
          title="Needs restart"
        >
          <RotateCw />
        </span>
      )}
    </span>
  );
}

function Addresses({ addresses = [] }: { addresses?: string[] }) {
  if (addresses.length === 0) return <span className="muted">{MISSING}</span>;
  return (
    <span className="mono" title={addresses.join("\n")}>
      {addresses.find((it) => !it.includes(":")) ?? addresses[0]}
      {addresses.length > 1 && <span className="muted"> +{addresses.length - 1}</span>}
    </span>
  );
}

function CpuUse({ vm, cores }: { vm: Vm; cores?: (number | null)[] }) {
  const latest = cores?.filter((it) => it !== null).at(-1);
  return (
    <span className="vm-cell">
      <Sparkline
        label={`CPU use of ${vm.name} in the last 15 minutes`}
        values={cores}
        max={vm.spec.cpus * SPARKLINE_SCALE_MIN}
      />
      {vm.state === "running" && latest != null && (
        <span className="muted small">{formatPercent(latest / vm.spec.cpus)}</span>
      )}
    </span>
  );
}

/** Returns the columns. Metrics are read only for the `visible` VMs, once scrolling pauses. */
export function useVmColumns(visible: Vm[], showSite: boolean): (Column<Vm> | false)[] {
  const { selected, projects } = useProject();
  const phone = usePhoneLayout();
  const showSize = useWiderThan(1360);
  const showCreated = useWiderThan(1500);
  const ids = useDebounced(visible.map((vm) => vm.id).join("|"));
  const metrics = useMetrics(
    [
      {
        metric: "novacron_vm_cpu_seconds_total",
        function: "rate",
        match: `vm_id=${ids}`,
        aggregate: "sum",
        group_by: "vm_id",
      },
    ],
    { rangeMs: SPARKLINE_RANGE_MS, points: 30, project: selected, enabled: ids !== "" && !phone },
  );
  const cores = (vm: Vm) =>
    metrics.data?.[0]?.series.find((it) => it.labels.vm_id === vm.id)?.values;
  return [
    {
      header: "Name",
      cell: (vm) => (
        <>
          <Link to={paths.vm(vm)}>{vm.name}</Link>
          {!selected && projects.length > 1 && (
            <span className="muted small vm-project"> {vm.project}</span>
          )}
        </>
      ),
    },
    { header: "State", width: 124, cell: (vm) => <State vm={vm} /> },
    {
      header: "Host",
      width: 88,
      secondary: true,
      cell: ({ host }) => (host ? <FilterLink name="host" value={host.name} /> : MISSING),
    },
    showSite && {
      header: "Site",
      width: 88,
      secondary: true,
      cell: ({ site }) => (site ? <FilterLink name="site" value={site} /> : MISSING),
    },
    {
      header: "IP address",
      width: 132,
      secondary: true,
      cell: (vm) => <Addresses addresses={vm.addresses} />,
    },
    {
      header: "CPU use",
      width: 136,
      secondary: true,
      cell: (vm) => <CpuUse vm={vm} cores={cores(vm)} />,
    },
    showSize && {
      header: "vCPUs",
      width: 72,
      align: "end",
      secondary: true,
      cell: (vm) => vm.spec.cpus,
    },
    showSize && {
      header: "Memory",
      width: 84,
      align: "end",
      secondary: true,
      cell: (vm) => formatBytes(vm.spec.memory),
    },
    {
      header: "Labels",
      secondary: true,
      cell: (vm) => (
        <span className="labels">
          {Object.entries(vm.labels).map(([key, value]) => (
            <FilterLink key={key} name="label" value={`${key}=${value}`} />
          ))}
        </span>
      ),
    },
    showCreated && {
      header: "Created",
      width: 96,
      secondary: true,
      cell: (vm) => <Time at={vm.created_at} />,
    },
  ];
}
