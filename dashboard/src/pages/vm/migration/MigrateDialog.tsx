// The choice of a migration's destination, with the reasons per host and an estimate.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { api, apiQuery, unwrap } from "~/api";
import { formatBitrate, formatBytes, formatDuration, sentenceCase } from "~/lib/format";
import { useDebounced } from "~/lib/hooks";
import { Badge, CheckboxField, FormDialog, Loaded, Notice, Properties } from "~/ui";
import { isActive, showWarnings, type Vm, type VmDialogProps, vmParams } from "../vm";
import "../vm.css";

const HOSTS_MAX = 1000;
const ESTIMATE_DELAY_MS = 400;

function Estimate({ vm, to }: { vm: Vm; to: string }) {
  // A measurement loads the link, so skip hosts that the user only passes with the arrow keys.
  const settled = useDebounced(to, ESTIMATE_DELAY_MS) === to;
  const { data: plan, error } = useQuery({
    queryKey: ["migration-estimate", vm.id, to],
    queryFn: ({ signal }) =>
      unwrap(
        api.POST("/api/v1/vms/{vm}/migrate", {
          params: vmParams(vm, { dry_run: true }),
          body: { to },
          signal,
        }),
      ),
    enabled: settled,
    staleTime: Number.POSITIVE_INFINITY,
    gcTime: 0,
    retry: false,
  });
  if (error)
    return (
      <Notice tone="warn" title="No estimate">
        {error.message}
      </Notice>
    );
  if (!plan || !("progress" in plan))
    return <p className="muted">Measuring the link and the guest's dirty rate…</p>;
  const { forecast, progress } = plan;
  return (
    <>
      <Properties
        items={[
          ["Estimated downtime", formatDuration(forecast?.downtime)],
          ["Estimated duration", formatDuration(forecast?.left)],
          [
            "To copy",
            `${formatBytes(progress.memory_total)} of memory, ${formatBytes(progress.disk_total)} of disk`,
          ],
          ["Bandwidth", formatBitrate(progress.bandwidth)],
          ["Dirty rate", formatBitrate(progress.dirty_rate)],
          forecast &&
            forecast.slowdown_percent > 0 && [
              "vCPU throttling",
              `Up to ${forecast.slowdown_percent}%`,
            ],
        ]}
      />
      {plan.non_convergent && (
        <Notice tone="warn" title="The guest changes memory faster than the link can send it">
          Allow unlimited throttling, or choose another host.
        </Notice>
      )}
    </>
  );
}

/** Starts a migration to a host that the user chooses. The best host is preselected. */
export function MigrateDialog({ vm, onClose }: VmDialogProps) {
  // Not live, so that the preselected host cannot change just before the user submits.
  const candidates = useQuery({
    ...apiQuery("/api/v1/vms/{vm}/migration/candidates", vmParams(vm, { limit: HOSTS_MAX }), {
      live: [],
    }),
    gcTime: 0,
    staleTime: Number.POSITIVE_INFINITY,
  });
  const [chosen, setChosen] = useState<string>();
  const [throttle, setThrottle] = useState(false);
  const best = candidates.data?.hosts.find((it) => !it.filter_reasons?.length)?.host.id;
  const to = chosen ?? best;
  async function migrate() {
    const accepted = await unwrap(
      api.POST("/api/v1/vms/{vm}/migrate", {
        params: vmParams(vm),
        body: { to, auto_converge: throttle },
      }),
    );
    if ("operation" in accepted) showWarnings(accepted);
  }
  return (
    <FormDialog
      wide
      title={`Migrate ${vm.name} from ${vm.host?.name}`}
      submitLabel="Migrate"
      disabledReason={!candidates.data?.feasible && "No destination is available"}
      onSubmit={migrate}
      onClose={onClose}
    >
      <Loaded query={candidates}>
        {({ hosts, feasible, summary }) => (
          <>
            {feasible === 0 && (
              <Notice tone="warn" title="No other host can run this VM">
                {sentenceCase(summary)}
              </Notice>
            )}
            <div className="vm-destinations" role="radiogroup" aria-label="Destination">
              {hosts.map(({ host, summary, filter_reasons: reasons = [] }) => (
                <label key={host.id}>
                  <input
                    type="radio"
                    name="destination"
                    disabled={reasons.length > 0}
                    checked={host.id === to}
                    onChange={() => setChosen(host.id)}
                  />
                  <strong>{host.name}</strong>
                  <span className="muted">{reasons.join("; ") || summary}</span>
                  {host.id === best && <Badge tone="ok">Recommended</Badge>}
                </label>
              ))}
            </div>
          </>
        )}
      </Loaded>
      {to && isActive(vm) && (
        <>
          <div className="stack vm-estimate" role="status">
            <Estimate vm={vm} to={to} />
          </div>
          <CheckboxField
            label="Allow unlimited throttling"
            hint="Slows the guest's vCPUs as much as the migration needs to finish."
            value={throttle}
            onChange={setThrottle}
          />
        </>
      )}
    </FormDialog>
  );
}
