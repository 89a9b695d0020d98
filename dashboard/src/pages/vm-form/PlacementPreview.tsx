// Where the scheduler would place a new VM, and why.

import { api, type Schema, unwrap, useDenial } from "~/api";
import { plural, sentenceCase } from "~/lib/format";
import { Badge, Loaded, Notice } from "~/ui";
import { PREVIEW_NAME, useDryRun } from "./dry-run";

const HOSTS_SHOWN = 4;

/** Shows the result of a dry run of `request`. */
export function PlacementPreview({
  request: { spec, start },
  project,
}: {
  request: Schema<"CreateVm">;
  project: string;
}) {
  const denial = useDenial(["write", "vms", project]);
  const preview = useDryRun(
    spec,
    [project, start],
    Boolean(spec.image) && !denial,
    async (signal) => {
      const params = { query: { project, dry_run: true } };
      const body = { name: PREVIEW_NAME, spec, start };
      return (await unwrap(
        api.POST("/api/v1/vms", { params, body, signal }),
      )) as Schema<"VmDryRun">;
    },
  );
  if (!preview.active)
    return (
      <p className="muted">
        {denial ?? "Choose an image and fill in the required fields to see the host."}
      </p>
    );
  return (
    <Loaded query={preview}>
      {({ host, cost, explanation: { summary, hosts, feasible, infeasible }, warnings }) => (
        <div className="stack" aria-busy={preview.checking}>
          <Notice
            tone={host ? "ok" : "warn"}
            title={host ? `Would be placed on ${host.name}` : "No host fits, so the VM would wait"}
          >
            {host
              ? `Eligible: ${feasible} of ${plural(feasible + infeasible, "host")}`
              : sentenceCase(summary)}
          </Notice>
          {cost && (
            <p>
              Estimated cost: <strong>{cost.hourly}</strong> per hour, {cost.monthly} per month
            </p>
          )}
          {warnings?.map((text) => (
            <Notice key={text} tone="warn">
              {sentenceCase(text)}
            </Notice>
          ))}
          <ul className="stack">
            {hosts.slice(0, HOSTS_SHOWN).map((it) => (
              <li key={it.host.id}>
                <div className="spread">
                  <strong>{it.host.name}</strong>
                  {it.filter_reasons?.length ? (
                    <Badge tone="warn">not eligible</Badge>
                  ) : (
                    <Badge title={it.summary}>score {it.score} of 1000</Badge>
                  )}
                </div>
                {!!it.filter_reasons?.length && <p className="muted small">{it.summary}</p>}
              </li>
            ))}
          </ul>
        </div>
      )}
    </Loaded>
  );
}
