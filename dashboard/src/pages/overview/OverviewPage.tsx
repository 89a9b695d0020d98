// The start page. All of its data comes from one request.

import { Plus } from "lucide-react";
import { Link } from "react-router";
import { IDLE_POLL_MS, type Schema, useApi, useProject } from "~/api";
import { formatBytes, formatNumber, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Badge,
  Button,
  Card,
  Chart,
  EmptyState,
  Loaded,
  Meter,
  Notice,
  Page,
  Section,
  Stat,
  StateBadge,
  stateTone,
  Time,
} from "~/ui";
import { FleetMap } from "./map/FleetMap";
import { Problems } from "./Problems";
import "./overview.css";

type Props = { overview: Schema<"Overview"> };

const RESOURCES = [
  ["cpus", "vCPUs", formatNumber],
  ["memory", "Memory", formatBytes],
  ["disk", "Storage", formatBytes],
] as const;

function Capacity({ overview: { vms, capacity } }: Props) {
  return (
    <Section title="Capacity">
      <div className="grid-stats">
        <Stat label="Virtual machines" value={formatNumber(vms.total)}>
          <div className="row">
            {Object.entries(vms.states).map(([state, count]) => (
              <Link key={state} to={`${paths.vms()}?state=${state}`}>
                <Badge tone={stateTone(state)}>
                  {formatNumber(count)} {state}
                </Badge>
              </Link>
            ))}
          </div>
        </Stat>
        {RESOURCES.map(([key, label, format]) => (
          <Stat
            key={key}
            label={`${label} allocated`}
            value={format((capacity ?? vms).allocated[key])}
          >
            {capacity && (
              <Meter
                label={`of ${format(capacity.total[key])}`}
                value={capacity.allocated[key]}
                max={capacity.total[key]}
              />
            )}
          </Stat>
        ))}
      </div>
    </Section>
  );
}

function Migrations({ overview: { migrations } }: Props) {
  if (migrations.length === 0) return null;
  return (
    <Card title="Migrations">
      <ul className="overview-list">
        {migrations.map(({ vm, project, migration }) => (
          <li key={vm.id}>
            <Link to={paths.vm({ ...vm, project })}>{vm.name}</Link>
            <p className="muted">
              from {migration.from.name} to {migration.to.name}
            </p>
            <Badge tone="info">{migration.phase}</Badge>
          </li>
        ))}
      </ul>
    </Card>
  );
}

function Activity({ overview: { usage, busiest, events } }: Props) {
  const period = { timesMs: usage.times_ms, note: "Last 15 minutes" };
  return (
    <div className="grid-2">
      <Chart
        {...period}
        title="CPU used by VMs"
        format={formatNumber}
        lines={[{ label: "Busy CPUs", values: usage.cpu_cores }]}
      />
      <Chart
        {...period}
        title="Memory used by VMs"
        format={formatBytes}
        lines={[{ label: "Resident", values: usage.memory_bytes }]}
      />
      <Card title="Busiest VMs" actions={<Link to={paths.vms()}>All VMs</Link>}>
        {busiest.length === 0 && (
          <EmptyState title="No CPU use in the last minute">Running VMs appear here.</EmptyState>
        )}
        <ul className="overview-list">
          {busiest.map(({ vm, project, cpus, cpu_cores }) => (
            <li key={vm.id}>
              <Link className="truncate" to={paths.vm({ ...vm, project })}>
                {vm.name}
              </Link>
              <p className="muted truncate">{project}</p>
              <Meter label={plural(cpus, "vCPU")} value={cpu_cores} max={cpus} />
            </li>
          ))}
        </ul>
      </Card>
      <Card title="Recent activity" actions={<Link to={paths.events()}>All events</Link>}>
        {events.length === 0 && <EmptyState title="No recent events" />}
        <ul className="overview-list">
          {events.slice(0, 8).map((event) => (
            <li key={`${event.index}.${event.ordinal}`}>
              <p className="truncate" title={`${event.actor}: ${event.message}`}>
                {event.message}
              </p>
              <span className="muted small">
                <Time at={event.at} />
              </span>
            </li>
          ))}
        </ul>
      </Card>
    </div>
  );
}

/** Shows problems, capacity, the map, use and recent activity. */
export default function OverviewPage() {
  const query = useApi("/api/v1/overview", { query: useProject().scope }, { pollMs: IDLE_POLL_MS });
  return (
    <Page
      title="Overview"
      badge={
        query.data?.problems_total === 0 && (
          <StateBadge
            tone="ok"
            state={
              query.data.capacity ? "No problems need attention" : "No problems that you can see"
            }
          />
        )
      }
      actions={
        <Button variant="primary" icon={Plus} to={paths.vmCreate()} needs={["write", "vms"]}>
          Create VM
        </Button>
      }
    >
      <Loaded query={query}>
        {(overview) => (
          <>
            <Problems problems={overview.problems} total={overview.problems_total} />
            <Capacity overview={overview} />
            {overview.capacity && <FleetMap overview={overview} />}
            <Migrations overview={overview} />
            {overview.warnings.length > 0 && (
              <Notice tone="neutral" title="Some measurements are missing">
                {sentenceCase(overview.warnings.join("; "))}
              </Notice>
            )}
            <Activity overview={overview} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
