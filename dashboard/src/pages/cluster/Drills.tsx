// Running and past failure drills.

import { IDLE_POLL_MS, type Schema, useList } from "~/api";
import { MISSING } from "~/lib/format";
import { Badge, Section, Table, Time } from "~/ui";

const TONES = { passed: "ok", failed: "danger", aborted: "warn" } as const;

function DrillState({ drill: { result, running } }: { drill: Schema<"DrillView"> }) {
  if (result) return <Badge tone={TONES[result.outcome]}>{result.outcome}</Badge>;
  return running ? <Badge tone="info">running</Badge> : <Badge tone="warn">expired</Badge>;
}

/** Lists the drills, which only the CLI starts. */
export function Drills() {
  // A drill whose client has died expires without an event.
  const drills = useList("/api/v1/drills", {}, { pollMs: IDLE_POLL_MS, live: ["drill"] });
  return (
    <Section
      title="Failure drills"
      description="Start a drill with “novacron chaos run”, and end it with “novacron chaos abort”."
    >
      <Table
        label="Drills"
        list={drills}
        rowKey={(drill) => drill.id}
        columns={[
          { header: "Name", cell: (drill) => drill.spec.experiment },
          { header: "Fault", cell: (drill) => drill.summary },
          { header: "State", width: 120, cell: (drill) => <DrillState drill={drill} /> },
          { header: "Reason", secondary: true, cell: (drill) => drill.result?.reason ?? MISSING },
          { header: "User", width: 120, secondary: true, cell: (drill) => drill.owner ?? MISSING },
          { header: "Started", width: 120, cell: (drill) => <Time at={drill.created_at} /> },
        ]}
      />
    </Section>
  );
}
