// The rebalancer's settings, and its recommended or running plan.

import { Scale } from "lucide-react";
import { useState } from "react";
import { Link } from "react-router";
import { api, type Schema, unwrap, useAction, useApi } from "~/api";
import { formatBytes, formatDuration, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Button, EmptyState, FormDialog, Loaded, Notice, Properties, Section, Table } from "~/ui";
import { SettingsDialog } from "./SettingsDialog";

type PlannedMove = Schema<"PlannedMove">;

const NEEDS = ["write", "scheduling"] as const;
const STATUS_POLL_MS = 3000;
const PLAN_POLL_MS = 30_000;

function MoveTable({ label, moves }: { label: string; moves: PlannedMove[] }) {
  return (
    <Table
      wrapOnPhone
      label={label}
      rows={moves}
      rowKey={(it) => it.vm.id}
      columns={[
        {
          header: "VM",
          width: 130,
          cell: ({ vm, project }) => <Link to={paths.vm({ ...vm, project })}>{vm.name}</Link>,
        },
        { header: "Hosts", width: 150, cell: (it) => `${it.from.name} → ${it.to.name}` },
        { header: "Reason", width: 120, secondary: true, cell: (it) => it.reason },
        { header: "Gain", cell: (it) => <span title={it.gain}>{it.gain}</span> },
        { header: "Size", width: 90, secondary: true, cell: (it) => formatBytes(it.cost.bytes) },
        {
          header: "Time",
          width: 100,
          secondary: true,
          cell: (it) => formatDuration(it.cost.duration),
        },
        { header: "Downtime", width: 100, secondary: true, cell: (it) => `${it.cost.downtime} ms` },
      ]}
      empty={<EmptyState icon={Scale} title="No move is recommended" />}
    />
  );
}

function RecommendedPlan() {
  // Planning reads every VM, so it is not repeated for each event.
  const plan = useApi("/api/v1/rebalancer/plan", undefined, {
    pollMs: PLAN_POLL_MS,
    live: ["cluster"],
  });
  const [reviewed, setReviewed] = useState<PlannedMove[]>();
  const apply = (all: PlannedMove[]) => {
    const moves = all.map((it) => ({ vm: it.vm.id, to: it.to.id }));
    return unwrap(api.POST("/api/v1/rebalancer/apply", { body: { moves } })).finally(plan.refetch);
  };
  return (
    <Section
      title="Recommended moves"
      actions={
        <Button
          variant="primary"
          needs={NEEDS}
          disabled={!plan.data?.moves.length}
          onClick={() => setReviewed(plan.data?.moves)}
        >
          Apply plan
        </Button>
      }
    >
      <Loaded query={plan}>
        {({ moves, emptied_hosts, watts_saved, notes }) => (
          <div className="stack">
            {emptied_hosts.length > 0 && (
              <Notice tone="ok" title={`Empties ${emptied_hosts.map((it) => it.name).join(", ")}`}>
                {watts_saved != null && `Switching these hosts off saves about ${watts_saved} W.`}
              </Notice>
            )}
            <MoveTable label="Recommended moves" moves={moves} />
            {[...new Set(notes)].map((note) => (
              <p key={note} className="muted">
                {sentenceCase(note)}
              </p>
            ))}
          </div>
        )}
      </Loaded>
      {reviewed && (
        <FormDialog
          title="Apply plan"
          submitLabel="Start migrations"
          onSubmit={() => apply(reviewed)}
          onClose={() => setReviewed(undefined)}
        >
          <p>This migrates {plural(reviewed.length, "VM")} now, also outside the time windows.</p>
        </FormDialog>
      )}
    </Section>
  );
}

function RunningPlan({ started, queued }: Schema<"RebalancerView">) {
  const cancel = useAction(() => unwrap(api.POST("/api/v1/rebalancer/cancel")));
  const moves = [...started, ...queued];
  return (
    <Section
      title="Plan in progress"
      description={`${started.length} of ${plural(moves.length, "move")} started`}
      actions={
        <Button needs={NEEDS} disabled={queued.length === 0} onClick={() => cancel.mutate()}>
          Cancel remaining moves
        </Button>
      }
    >
      <MoveTable label="Moves in progress" moves={moves} />
    </Section>
  );
}

function Rebalancer(view: Schema<"RebalancerView">) {
  const [isEditing, setEditing] = useState(false);
  const { settings } = view;
  return (
    <>
      <Section
        title="Rebalancer"
        actions={
          <Button needs={NEEDS} onClick={() => setEditing(true)}>
            Edit settings
          </Button>
        }
      >
        <Properties
          items={[
            ["Mode", settings.mode],
            ["Goal", settings.goal],
            ["Thresholds", `CPU ${settings.cpu_percent} %, memory ${settings.memory_percent} %`],
            ["Time windows (UTC)", settings.windows?.join(", ") || "Any time"],
            [
              "Hourly budget left",
              `${plural(view.moves_left, "move")}, ${formatBytes(view.bytes_left)}`,
            ],
          ]}
        />
      </Section>
      {view.stopped_because && (
        <Notice tone="warn" title={`The last plan stopped: ${view.stopped_because}`} />
      )}
      {view.started.length + view.queued.length > 0 ? (
        <RunningPlan {...view} />
      ) : (
        <RecommendedPlan />
      )}
      {isEditing && <SettingsDialog old={settings} onClose={() => setEditing(false)} />}
    </>
  );
}

/** Needs the permissions to read scheduling settings, hosts and the VMs of all projects. */
export function RebalancerTab() {
  const rebalancer = useApi("/api/v1/rebalancer", undefined, { pollMs: STATUS_POLL_MS });
  return <Loaded query={rebalancer}>{(view) => <Rebalancer {...view} />}</Loaded>;
}
