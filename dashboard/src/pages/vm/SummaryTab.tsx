// A VM's charts and main properties.

import { Link } from "react-router";
import { usePermissions } from "~/api";
import {
  formatBitrate,
  formatByteRate,
  formatBytes,
  formatNumber,
  formatPercent,
  sentenceCase,
} from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Card,
  CopyButton,
  Labels,
  MetricChart,
  type MetricSeries,
  Properties,
  Section,
  Time,
  TimeRangePicker,
} from "~/ui";
import { VmDedicatedCard } from "../scheduling/dedicated/cards";
import { SiteLink } from "../sites/SiteLink";
import type { Vm } from "./vm";

function Charts({ vm }: { vm: Vm }) {
  const match = `vm_id=${vm.id}`;
  const rate = (label: string, name: string, scale = 1): MetricSeries => ({
    label,
    scale,
    query: { metric: `novacron_vm_${name}_total`, match, function: "rate", aggregate: "sum" },
  });
  // Two hosts report the VM during a migration, so a sum would count its memory twice.
  const memory = (label: string, name: string): MetricSeries => ({
    label,
    query: {
      metric: `novacron_vm_memory_${name}_bytes`,
      match,
      function: "mean",
      aggregate: "max",
    },
  });
  const perCpu = 1 / vm.spec.cpus;
  const charts = [
    {
      title: "CPU",
      format: formatPercent,
      series: [rate("Used", "cpu_seconds", perCpu), rate("Steal", "cpu_steal_seconds", perCpu)],
    },
    {
      title: "Memory",
      format: formatBytes,
      series: [memory("In guest", "used"), memory("On host", "rss")],
    },
    {
      title: "Disk throughput",
      format: formatByteRate,
      series: [rate("Read", "disk_read_bytes"), rate("Written", "disk_written_bytes")],
    },
    {
      title: "Disk IOPS",
      format: formatNumber,
      series: [rate("Reads", "disk_reads"), rate("Writes", "disk_writes")],
    },
    {
      title: "Network",
      format: formatBitrate,
      series: [
        rate("Received", "network_receive_bytes", 8),
        rate("Sent", "network_transmit_bytes", 8),
      ],
    },
    {
      title: "Dropped packets per second",
      format: formatNumber,
      series: [
        rate("Incoming", "network_receive_drops"),
        rate("Outgoing", "network_transmit_drops"),
      ],
    },
  ];
  return (
    <div className="grid-2">
      {charts.map((chart) => (
        <MetricChart key={chart.title} project={vm.project} {...chart} />
      ))}
    </div>
  );
}

const ON_HOST_FAILURE = {
  none: "Wait for the host",
  restart: "Restart from shared disks or the replica",
  recreate: "Recreate from the image",
  restore: "Restore from the latest backup",
};

/** The first tab of the VM page. */
export function SummaryTab({ vm }: { vm: Vm }) {
  const seesHost = usePermissions(vm.project).can("read", "hosts", vm.site);
  const { spec, host, replica, addresses = [] } = vm;
  const isSynchronous = spec.replicate === "sync";
  const hostLink =
    host && seesHost ? <Link to={paths.host(host.name)}>{host.name}</Link> : host?.name;
  return (
    <div className="split">
      <Section title="Usage" actions={<TimeRangePicker />}>
        <Charts vm={vm} />
      </Section>
      <div className="stack">
        <Card title="Details">
          <Properties
            items={[
              ["Host", hostLink],
              ["Site", <SiteLink key="site" name={vm.site} />],
              vm.health
                ? [
                    "Health",
                    "reason" in vm.health
                      ? `Unhealthy: ${vm.health.reason}`
                      : sentenceCase(vm.health.state),
                  ]
                : null,
              vm.next_image ? ["Next image", vm.next_image] : null,
              [
                "IP addresses",
                addresses.length === 0
                  ? null
                  : addresses.map((it) => (
                      <div key={it} className="row mono">
                        {it}
                        <CopyButton text={it} />
                      </div>
                    )),
              ],
              ["vCPUs", spec.cpus],
              ["Memory", formatBytes(spec.memory)],
              ["Project", vm.project],
              Object.keys(vm.labels).length > 0 && [
                "Labels",
                <Labels key="labels" labels={vm.labels} />,
              ],
              ["Owner", vm.owner],
              ["Created", <Time key="created" at={vm.created_at} />],
              [
                "ID",
                <span key="id" className="mono">
                  {vm.id}
                </span>,
              ],
              vm.operation && ["In progress", vm.operation.kind],
            ]}
          />
        </Card>
        <VmDedicatedCard vm={vm} />
        <Card title="Availability">
          <Properties
            items={[
              ["On host failure", ON_HOST_FAILURE[spec.ha ?? "none"]],
              vm.standby ? ["Standby host", vm.standby] : null,
              vm.encryption ? ["Encryption", sentenceCase(vm.encryption)] : null,
              vm.unprotected ? ["Unprotected", sentenceCase(vm.unprotected)] : null,
              [
                "Replication",
                isSynchronous ? "Synchronous" : spec.replicate ? `Every ${spec.replicate}` : "Off",
              ],
              replica && ["Replica host", replica.host?.name],
              replica &&
                (isSynchronous
                  ? ["Replica", sentenceCase(replica.reason ?? "in sync")]
                  : ["Last replicated", <Time key="replicated" at={replica.at} />]),
              ["Delete protection", spec.delete_protection ? "On" : "Off"],
            ]}
          />
        </Card>
      </div>
    </div>
  );
}
