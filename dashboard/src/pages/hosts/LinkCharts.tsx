// The history of a host's DWCP links, as the host measured it.

import { useList, usePermissions } from "~/api";
import { formatBitrate, formatDuration, formatPercent } from "~/lib/format";
import { MetricChart } from "~/ui";
import { hostSeries } from "./series";

/** Charts the links from the host named `host` to the members. */
export function LinkCharts({ host }: { host: string }) {
  const enabled = usePermissions().can("read", "members");
  const members = useList("/api/v1/members", {}, { enabled }).items;
  const perMember = {
    by: "member",
    rename: (id: string) => members.find((it) => String(it.id) === id)?.name ?? `member ${id}`,
  };
  return (
    <div className="grid-2">
      <MetricChart
        title="Predicted and actual bandwidth"
        format={formatBitrate}
        series={[
          hostSeries(host, "link_actual_bytes_per_second", {
            ...perMember,
            label: "actual",
            scale: 8,
          }),
          hostSeries(host, "link_predicted_bytes_per_second", {
            ...perMember,
            label: "predicted",
            scale: 8,
            dashed: true,
          }),
        ]}
      />
      <MetricChart
        title="Traffic by class"
        format={formatBitrate}
        series={[hostSeries(host, "link_sent_bytes_total", { by: "class", scale: 8 })]}
      />
      <MetricChart
        title="Round-trip time"
        format={formatDuration}
        series={[hostSeries(host, "link_rtt_seconds", { ...perMember, scale: 1000 })]}
      />
      <MetricChart
        title="Packet loss"
        format={formatPercent}
        max={0.01}
        series={[hostSeries(host, "link_loss_ratio", perMember)]}
      />
    </div>
  );
}
