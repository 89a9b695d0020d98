// One schedule and its history.

import { useState } from "react";
import { type Permission, useApi } from "~/api";
import { formatDateTime, formatDuration, MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Button,
  Card,
  Dialog,
  EmptyState,
  Loaded,
  Notice,
  Page,
  Properties,
  Section,
  Stat,
  Table,
} from "~/ui";
import {
  ACTIONS,
  CRUMBS,
  NextRun,
  POLL,
  paramsOf,
  RunBadge,
  type Schedule,
  successText,
  useSchedule,
  useScheduleActions,
  ZonedTimes,
} from "./schedule";

function History({ schedule }: { schedule: Schedule }) {
  const query = useApi("/api/v1/schedules/{schedule}/runs", paramsOf(schedule), POLL);
  const [output, setOutput] = useState<string>();
  return (
    <Section title="History">
      <Loaded query={query}>
        {({ items }) => (
          <Table
            label="Runs"
            rows={items.map((run, index) => ({ ...run, key: `${items.length - index}` }))}
            rowKey={(it) => it.key}
            rowLabel={(it) => `the run of ${formatDateTime(it.due_at)}`}
            actions={(it) => [{ label: "Show output", onSelect: () => setOutput(it.output) }]}
            empty={<EmptyState title="No runs yet" />}
            columns={[
              {
                header: "Due",
                cell: (it) => formatDateTime(it.due_at) + (it.manual ? " (manual)" : ""),
              },
              schedule.vms != null && { header: "VM", cell: (it) => it.vm ?? MISSING },
              {
                header: "State",
                cell: (it) => (
                  <>
                    <RunBadge state={it.state} />
                    {it.count > 1 && ` ${it.count} runs`}
                  </>
                ),
              },
              { header: "Attempts", width: 100, secondary: true, cell: (it) => it.attempts },
              {
                header: "Duration",
                width: 110,
                secondary: true,
                cell: (it) => formatDuration(it.duration_ms),
              },
              { header: "Output", secondary: true, cell: (it) => it.output.split("\n").pop() },
            ]}
          />
        )}
      </Loaded>
      {output !== undefined && (
        <Dialog wide title="Output" onClose={() => setOutput(undefined)}>
          <pre style={{ whiteSpace: "pre-wrap" }}>{output || "The run has no output."}</pre>
        </Dialog>
      )}
    </Section>
  );
}

function Summary({ schedule }: { schedule: Schedule }) {
  const { spec, totals, problem } = schedule;
  const { kind, ...details } = spec.action;
  const pairs = (values: object) =>
    Object.entries(values)
      .filter(([, value]) => value != null)
      .map(([key, value]) => `${key}=${[value].flat().join(" ")}`)
      .join(", ");
  return (
    <>
      {problem && (
        <Notice tone="danger" title="The schedule cannot run">
          {problem}
        </Notice>
      )}
      <div className="grid-stats">
        <Stat label="Next run" value={<NextRun schedule={schedule} />} />
        <Stat
          label="Success rate"
          value={successText(schedule)}
          detail={`${totals.succeeded} succeeded, ${totals.failed} failed, ${totals.missed} missed`}
        />
        {schedule.vms != null && <Stat label="Selected VMs" value={schedule.vms} />}
      </div>
      <div className="split">
        <Card title="Settings">
          <Properties
            items={[
              ["Action", ACTIONS[kind].label],
              ["Options", pairs(details) || MISSING],
              ["Selector", spec.selector ? pairs(spec.selector) || "All VMs" : MISSING],
              ["Times", `${spec.cron} (${spec.time_zone})`],
              ["Retries", spec.retries],
              ["Runs as", schedule.author],
            ]}
          />
        </Card>
        {schedule.next_runs.length > 0 && (
          <Card title={`Next runs in ${spec.time_zone}`}>
            <ZonedTimes times={schedule.next_runs} timeZone={spec.time_zone} />
          </Card>
        )}
      </div>
      <History schedule={schedule} />
    </>
  );
}

function Actions({ schedule }: { schedule: Schedule }) {
  const { run, toggle } = useScheduleActions();
  const needs: Permission = ["write", "schedules", schedule.project];
  return (
    <>
      <Button needs={needs} busy={run.isPending} onClick={() => run.mutate(schedule)}>
        Run now
      </Button>
      <Button needs={needs} busy={toggle.isPending} onClick={() => toggle.mutate(schedule)}>
        {schedule.spec.paused ? "Resume" : "Pause"}
      </Button>
      <Button needs={needs} to={paths.scheduleEdit(schedule)}>
        Edit schedule
      </Button>
    </>
  );
}

/** Shows a schedule's settings, next runs and history. */
export default function SchedulePage() {
  const { name, query } = useSchedule();
  return (
    <Page
      title={query.data?.name ?? name}
      crumbs={CRUMBS}
      actions={query.data && <Actions schedule={query.data} />}
    >
      <Loaded query={query}>{(schedule) => <Summary schedule={schedule} />}</Loaded>
    </Page>
  );
}
