// The days until the cluster is full, and right-sizing advice.

import { Link } from "react-router";
import { IDLE_POLL_MS, type Schema, useApi, usePermissions, useProject } from "~/api";
import { formatBytes, formatNumber, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { type Column, EmptyState, Loaded, Meter, Notice, Section, Stat, Table } from "~/ui";

/** Forecasts change slowly and without events. */
const POLLED = { pollMs: IDLE_POLL_MS, live: [] };
const WARNING_DAYS = 30;
const RESOURCES = {
  vcpus: { label: "Allocated vCPUs", format: formatNumber },
  memory: { label: "Allocated memory", format: formatBytes },
  disk: { label: "Allocated disk space", format: formatBytes },
  "cpu-load": { label: "Peak CPU load", format: formatNumber },
};

const change = (from: number, to: number, format: (value: number) => string) =>
  from === to ? format(from) : `${format(from)} → ${format(to)}`;

const COLUMNS: Column<Schema<"SizeAdvice">>[] = [
  {
    header: "VM",
    cell: ({ project, vm: { name } }) => (
      <Link to={paths.vm({ project, name }, "forecast")}>{name}</Link>
    ),
  },
  { header: "Project", width: 140, secondary: true, cell: (it) => it.project },
  { header: "vCPUs", width: 90, cell: (it) => change(it.cpus, it.recommended_cpus, formatNumber) },
  {
    header: "Memory",
    width: 160,
    cell: (it) => change(it.memory, it.recommended_memory, formatBytes),
  },
  { header: "Reason", secondary: true, cell: (it) => sentenceCase(it.reasons.join("; ")) },
];

function Trend({ trend }: { trend: Schema<"ResourceTrend"> }) {
  const { label, format } = RESOURCES[trend.resource];
  const { days_until_full: days, growth_per_day: growth, used, capacity } = trend;
  const noEstimate = growth == null ? "Unknown" : "Not at this rate";
  return (
    <Stat
      label={label}
      value={days == null ? noEstimate : plural(days, "day")}
      tone={days != null && days < WARNING_DAYS ? "warn" : undefined}
      detail={
        growth == null
          ? "Too little history for a trend"
          : `${growth < 0 ? "Falls" : "Grows"} by ${format(Math.abs(growth))} per day`
      }
    >
      <Meter
        label="Used"
        value={used}
        max={capacity}
        detail={`${format(used)} of ${format(capacity)}`}
      />
    </Stat>
  );
}

function DaysUntilFull() {
  const query = useApi("/api/v1/forecast/capacity", undefined, POLLED);
  return (
    <Section title="Days until full" description="From the growth of the last four weeks.">
      <Loaded query={query}>
        {({ resources, warnings }) => (
          <>
            {warnings.map((text) => (
              <Notice key={text} tone="warn" title={sentenceCase(text)} />
            ))}
            {resources.length === 0 && <EmptyState title="No hosts are available" />}
            <div className="grid-stats">
              {resources.map((trend) => (
                <Trend key={trend.resource} trend={trend} />
              ))}
            </div>
          </>
        )}
      </Loaded>
    </Section>
  );
}

/** Shows the cluster's trends only to users who may read hosts. */
export function ForecastTab() {
  const { can } = usePermissions();
  const { scope } = useProject();
  const query = useApi("/api/v1/forecast/advice", { query: scope }, POLLED);
  return (
    <>
      {can("read", "hosts") && <DaysUntilFull />}
      <Loaded query={query}>
        {({ items, total, without_history }) => (
          <Section
            title="Right-sizing"
            description={`${plural(total, "VM")} to resize, ${formatNumber(without_history)} with too little history.`}
          >
            <Table
              label="Right-sizing advice"
              columns={COLUMNS}
              rows={items}
              rowKey={(it) => it.vm.id}
              empty={<EmptyState title="No advice" />}
            />
          </Section>
        )}
      </Loaded>
    </>
  );
}
