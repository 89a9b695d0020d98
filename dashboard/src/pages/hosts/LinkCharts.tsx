// The history of a host's DWCP links, as the host measured it.

import { formatBitrate, formatDuration, formatPercent } from "~/lib/format";
import { MetricChart } from "~/ui";
import { hostSeries } from "./series";

/** Charts the links from the host named `host` to the members. */
export function LinkCharts({ host }: { host: string }) {
  const by = "member";
  return (
    <div className="grid-2">
      <MetricChart
        title="Predicted and actual bandwidth"
        format={formatBitrate}
        series={[
          hostSeries(host, "link_actual_bytes_per_second", { by, label: "actual", scale: 8 }),
          hostSeries(host, "link_predicted_bytes_per_second", {
            by,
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
        series={[hostSeries(host, "link_rtt_seconds", { by, scale: 1000 })]}
      />
      <MetricChart
        title="Packet loss"
        format={formatPercent}
        max={0.01}
        series={[hostSeries(host, "link_loss_ratio", { by })]}
      />
    </div>
  );
}
