// The forecast tabs of a VM and of a host.

import { IDLE_POLL_MS, type Schema, useApi } from "~/api";
import { formatBytes, formatNumber, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Button, Chart, Loaded, Notice, Section, Stat } from "~/ui";

const HOUR_MS = 3_600_000;
const LOADS = ["recent", "mean", "peak", "planned", "reserved"] as const;

function Demand({ forecast, cpus }: { forecast: Schema<"DemandForecast">; cpus?: number | null }) {
  const first = Math.floor(Date.now() / HOUR_MS);
  const hours = Array.from({ length: 25 }, (_, index) => first + index);
  const values = hours.map((hour) => forecast.hourly_cpu_cores[hour % 24] ?? null);
  return (
    <Section
      title="Expected demand"
      description={`${sentenceCase(forecast.summary)}. Confidence: ${forecast.confidence_percent}%.`}
    >
      <div className="grid-stats">
        {LOADS.map((load) => (
          <Stat
            key={load}
            label={sentenceCase(load)}
            value={plural(forecast[load].cpu_cores, "CPU")}
            detail={`${formatBytes(forecast[load].memory_bytes)} of memory`}
          />
        ))}
      </div>
      <Chart
        title="CPU demand in the next 24 hours"
        placeholder="No forecast"
        timesMs={hours.map((hour) => hour * HOUR_MS)}
        lines={[{ label: "Mean CPUs", values }]}
        format={formatNumber}
        max={cpus ?? undefined}
      />
    </Section>
  );
}

/** Shows a VM's expected demand and its right-sizing advice. */
export function VmForecastTab({ vm }: { vm: Schema<"VmView"> }) {
  const query = useApi(
    "/api/v1/vms/{vm}/forecast",
    { path: { vm: vm.id }, query: { project: vm.project } },
    { pollMs: IDLE_POLL_MS },
  );
  return (
    <Loaded query={query}>
      {({ forecast, advice }) => (
        <>
          {advice && (
            <Notice
              title={`Recommended size: ${plural(advice.recommended_cpus, "vCPU")} and ${formatBytes(advice.recommended_memory)}`}
              action={
                <Button small to={paths.vmEdit(vm)}>
                  Edit VM
                </Button>
              }
            >
              {sentenceCase(advice.reasons.join("; "))}.
            </Notice>
          )}
          <Demand forecast={forecast} cpus={vm.spec.cpus} />
        </>
      )}
    </Loaded>
  );
}

/** Shows the expected demand of all VMs on a host. */
export function HostForecastTab({ host }: { host: Schema<"HostView"> }) {
  const query = useApi(
    "/api/v1/hosts/{host}/forecast",
    { path: { host: host.id } },
    { pollMs: IDLE_POLL_MS },
  );
  return (
    <Loaded query={query}>{(it) => <Demand forecast={it.forecast} cpus={it.online_cpus} />}</Loaded>
  );
}
