// Lets the create form leave the choice of the cluster to the control plane.

import { api, type Schema, unwrap, useDenial } from "~/api";
import { formatDuration } from "~/lib/format";
import { PREVIEW_NAME, useDryRun } from "~/pages/vm-form/dry-run";
import { Card, Loaded, Properties, SelectField } from "~/ui";
import { usePeerNames } from "./shared";

type Request = Schema<"CreateVm">;

/** The deciding criterion, or an empty string for this cluster. */
export type ClusterChoice = "" | "balanced" | "capacity" | "cost" | "latency";

function place(body: Request, project: string, prefer: ClusterChoice, dry_run: boolean) {
  const query = { project, prefer: prefer || undefined, dry_run };
  return unwrap(api.POST("/api/v1/federation/placements", { params: { query }, body }));
}

/** Reserves room in the best cluster and returns its name; undefined without a criterion. */
export async function reserveCluster(request: Request, project: string, prefer: ClusterChoice) {
  if (!prefer) return undefined;
  return (await place(request, project, prefer, false)).cluster ?? undefined;
}

function describe({ refusal, score, cost, rtt_ms }: Schema<"ClusterEvaluation">): string {
  const parts = [score != null && `score ${score}`, cost && `${cost.hourly} per hour`];
  if (refusal) return refusal.replace(`VM ${PREVIEW_NAME}`, "the VM");
  return [...parts, `${formatDuration(rtt_ms)} away`].filter(Boolean).join(", ");
}

/** Offers the criteria, and ranks the clusters. Hidden if no peer shares the project. */
export function GlobalPlacement({
  request,
  project,
  value,
  onChange,
}: {
  request: Request;
  project: string;
  value: ClusterChoice;
  onChange: (choice: ClusterChoice) => void;
}) {
  const { spec, start } = request;
  const denial = useDenial(["write", "vms", project]);
  const ranking = useDryRun(
    spec,
    [project, start, value],
    Boolean(value && spec.image) && !denial,
    () => place({ name: PREVIEW_NAME, spec, start }, project, value, true),
  );
  if (!usePeerNames(project)?.length && !value) return null;
  return (
    <Card title="Cluster">
      <div className="stack">
        <SelectField
          label="Create in"
          value={value}
          onChange={onChange}
          options={[
            { value: "", label: "This cluster" },
            { value: "balanced", label: "The best cluster overall" },
            { value: "capacity", label: "The emptiest cluster" },
            { value: "cost", label: "The cheapest cluster" },
            { value: "latency", label: "The nearest cluster" },
          ]}
        />
        {value && !ranking.active && (
          <p className="muted">
            {denial ?? "Choose an image and fill in the required fields to rank the clusters."}
          </p>
        )}
        {ranking.active && (
          <Loaded query={ranking}>
            {({ clusters }) => (
              <Properties items={clusters.map((it) => [it.cluster, describe(it)])} />
            )}
          </Loaded>
        )}
      </div>
    </Card>
  );
}
