// The scheduler's reasons for a VM's host.

import { type Schema, useApi } from "~/api";
import { plural, sentenceCase } from "~/lib/format";
import { Badge, Card, Loaded, Meter, Section } from "~/ui";
import { type Vm, vmParams } from "./vm";

const HOSTS_MAX = 24;

function HostCard({
  host,
  summary,
  score,
  parts = [],
  filter_reasons: reasons = [],
  current,
}: Schema<"HostEvaluation"> & { current: boolean }) {
  return (
    <Card
      title={host.name}
      description={score != null && `Score ${score} of 1000`}
      actions={
        <>
          {current && <Badge tone="info">Current host</Badge>}
          {reasons.length > 0 && <Badge tone="warn">Not eligible</Badge>}
        </>
      }
    >
      {reasons.map((reason) => (
        <p key={reason}>{sentenceCase(reason)}</p>
      ))}
      {parts.map((part) => (
        <div key={part.name}>
          <Meter
            label={`${sentenceCase(part.name)} (weight ${part.weight})`}
            tone={current ? "info" : "neutral"}
            value={part.permille}
            max={1000}
          />
          <span className="muted small">{part.text}</span>
        </div>
      ))}
      {reasons.length + parts.length === 0 && <p>{summary}</p>}
    </Card>
  );
}

/** Shows the scores of the best hosts, and why other hosts cannot run the VM. */
export function PlacementTab({ vm }: { vm: Vm }) {
  const explanation = useApi("/api/v1/vms/{vm}/explain", vmParams(vm, { limit: HOSTS_MAX }));
  return (
    <Loaded query={explanation}>
      {({ summary, hosts, feasible, infeasible }) => (
        <Section
          title={vm.host ? `Why this VM is on ${vm.host.name}` : "Why this VM has no host"}
          description={sentenceCase(summary)}
        >
          <div className="grid">
            {hosts.map((it) => (
              <HostCard key={it.host.id} {...it} current={it.host.id === vm.host?.id} />
            ))}
          </div>
          <p className="muted">
            {feasible} of {plural(feasible + infeasible, "host")} can run this VM.
          </p>
        </Section>
      )}
    </Loaded>
  );
}
