// The tabs that show a host's CPU, memory, storage and network.

import type { Schema } from "~/api";
import {
  formatBitrate,
  formatByteRate,
  formatBytes,
  formatNumber,
  formatPercent,
  plural,
} from "~/lib/format";
import { SiteLink } from "~/pages/sites/SiteLink";
import { siteOfHost } from "~/pages/sites/sites";
import {
  Card,
  EmptyState,
  Labels,
  Meter,
  MetricChart,
  Properties,
  Section,
  Table,
  Time,
  TimeRangePicker,
} from "~/ui";
import { HostDedicatedCard } from "../scheduling/dedicated/cards";
import { HostInterfaces } from "./HostInterfaces";
import { LinkCharts } from "./LinkCharts";
import { hostSeries } from "./series";

type Props = { host: Schema<"HostView"> };

const RESOURCES = [
  ["cpus", "vCPUs", formatNumber],
  ["memory", "Memory", formatBytes],
  ["disk", "Storage", formatBytes],
] as const;

/** Shows how much of a host's capacity its VMs reserve. */
export function AllocationCard({ host: { capacity, allocated, vms, is_witness } }: Props) {
  if (!capacity || is_witness) return null;
  return (
    <Card title={`Allocated to ${plural(vms, "VM")}`}>
      {RESOURCES.map(([key, label, format]) => (
        <Meter
          key={key}
          label={label}
          value={allocated[key]}
          max={capacity[key]}
          detail={`${format(allocated[key])} of ${format(capacity[key])}`}
        />
      ))}
    </Card>
  );
}

/** Shows CPU and memory use, allocation and the platform. */
export function HostSummary({ host }: Props) {
  const { name, cpu, platform } = host;
  return (
    <div className="split">
      <Section title="Usage" actions={<TimeRangePicker />}>
        <MetricChart
          title="CPU"
          format={formatPercent}
          max={1}
          series={[
            hostSeries(name, "host_cpu_seconds_total", {
              label: "Busy",
              match: ["mode!=idle|iowait"],
              scale: 1 / (cpu?.threads || 1),
            }),
          ]}
        />
        <MetricChart
          title="Memory"
          format={formatBytes}
          series={[
            hostSeries(name, "host_memory_used_bytes", { label: "Used" }),
            hostSeries(name, "host_swap_used_bytes", { label: "Swap" }),
            hostSeries(name, "host_memory_size_bytes", { label: "Total", dashed: true }),
          ]}
        />
        <div className="grid-2">
          <MetricChart
            title="Time that tasks waited"
            format={formatPercent}
            series={[
              hostSeries(name, "host_pressure_seconds_total", {
                by: "resource",
                match: ["kind=some"],
              }),
            ]}
          />
          <MetricChart
            title="Temperature"
            format={(value) => `${formatNumber(value)} °C`}
            series={[hostSeries(name, "host_temperature_celsius", { by: "sensor" })]}
          />
        </div>
      </Section>
      <div className="stack">
        <AllocationCard host={host} />
        <HostDedicatedCard host={host} />
        <Card title="Details">
          <Properties
            items={[
              ["Site", <SiteLink key="site" name={siteOfHost(host)} />],
              ["CPU", cpu && `${plural(cpu.threads, "thread")}, ${cpu.architecture}`],
              ["BMC", host.bmc && `${host.bmc.address} (${host.bmc.protocol})`],
              ["Hypervisor", host.hypervisor],
              ["Encryption", host.can_encrypt ? "Available" : "Not available"],
              ["Keys", host.has_sealed_keys ? "Sealed to the TPM" : "On its disk"],
              ["Acceleration", platform && (platform.kvm ? "KVM" : "None (emulation)")],
              [
                "Guest features",
                [
                  platform?.uefi && "UEFI",
                  platform?.secure_boot && "Secure Boot",
                  platform?.tpm && "TPM",
                ]
                  .filter(Boolean)
                  .join(", "),
              ],
              ["Agent version", host.agent_version],
              ["Joined", <Time key="joined" at={host.created_at} />],
              ["Labels", <Labels key="labels" labels={host.labels} />],
              ["ID", <code key="id">{host.id}</code>],
            ]}
          />
        </Card>
      </div>
    </div>
  );
}

/** Shows storage pools and disk traffic. */
export function HostStorage({ host: { name, pools = [] } }: Props) {
  const by = "device";
  return (
    <>
      <Section title="Storage pools">
        <Table
          label="Storage pools"
          rows={pools}
          rowKey={(it) => it.name}
          empty={<EmptyState title="No named pools">All disks are in the default pool.</EmptyState>}
          columns={[
            { header: "Name", cell: (it) => it.name },
            {
              header: "Allocated",
              cell: (it) => (
                <Meter label={it.name} value={it.capacity - it.free} max={it.capacity} />
              ),
            },
            { header: "Free", align: "end", cell: (it) => formatBytes(it.free) },
            {
              header: "Capacity",
              align: "end",
              secondary: true,
              cell: (it) => formatBytes(it.capacity),
            },
          ]}
        />
      </Section>
      <Section title="Disks" actions={<TimeRangePicker />}>
        <div className="grid-2">
          <MetricChart
            title="Read"
            format={formatByteRate}
            series={[hostSeries(name, "host_disk_read_bytes_total", { by })]}
          />
          <MetricChart
            title="Written"
            format={formatByteRate}
            series={[hostSeries(name, "host_disk_written_bytes_total", { by })]}
          />
          <MetricChart
            title="Operations per second"
            format={formatNumber}
            series={[
              hostSeries(name, "host_disk_reads_total", { label: "Reads" }),
              hostSeries(name, "host_disk_writes_total", { label: "Writes" }),
            ]}
          />
          <MetricChart
            title="Free file system space"
            format={formatBytes}
            series={[hostSeries(name, "host_pool_avail_bytes", { by: "pool" })]}
          />
        </div>
      </Section>
    </>
  );
}

/** Shows NICs, the networks for VMs, and the links to the members. */
export function HostNetwork({ host }: Props) {
  const { name, networks } = host;
  const bits = { by: "device", scale: 8 };
  return (
    <>
      <HostInterfaces host={host} />
      <Section title="NICs" actions={<TimeRangePicker />}>
        <div className="grid-2">
          <MetricChart
            title="Received"
            format={formatBitrate}
            series={[hostSeries(name, "host_network_receive_bytes_total", bits)]}
          />
          <MetricChart
            title="Sent"
            format={formatBitrate}
            series={[hostSeries(name, "host_network_transmit_bytes_total", bits)]}
          />
          <MetricChart
            title="Dropped packets per second"
            format={formatNumber}
            series={[
              hostSeries(name, "host_network_receive_drops_total", { label: "Incoming" }),
              hostSeries(name, "host_network_transmit_drops_total", { label: "Outgoing" }),
            ]}
          />
          <Card title="Networks for VMs">
            <Properties
              items={[
                ["Bridges", networks?.bridges.join(", ")],
                ["libvirt networks", networks?.networks.join(", ")],
              ]}
            />
          </Card>
        </div>
      </Section>
      <Section title="Links to members">
        <LinkCharts host={name} />
      </Section>
    </>
  );
}
