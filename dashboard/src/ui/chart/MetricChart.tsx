// Charts of stored metrics, and the time range that all charts on a page share.

import { type MetricQuery, useMetrics } from "~/api";
import { useUrlState } from "~/lib/url-state";
import { Badge } from "../Badge";
import { Spinner } from "../feedback";
import { Segmented } from "../form/filters";
import { Chart } from "./Chart";
import type { ChartData } from "./types";

const RANGE_MINUTES = new Map([
  ["15m", 15],
  ["1h", 60],
  ["6h", 360],
  ["24h", 1440],
  ["7d", 10_080],
  ["30d", 43_200],
]);

const useRangeName = () => useUrlState("range", "15m");

/** Returns the length of the page's time range in milliseconds. */
export function useTimeRange(): number {
  return (RANGE_MINUTES.get(useRangeName()[0]) ?? 15) * 60_000;
}

/** Chooses the page's time range, which is kept in the URL. */
export function TimeRangePicker() {
  const [range, setRange] = useRangeName();
  return (
    <Segmented
      label="Time range"
      options={[...RANGE_MINUTES.keys()]}
      value={range}
      onChange={setRange}
    />
  );
}

/** A query, each of whose series becomes a line. */
export interface MetricSeries {
  label: string | ((labels: Record<string, string>) => string);
  query: MetricQuery;
  /** Multiplies each value, such as by 8 for bytes to bits. */
  scale?: number;
  dashed?: boolean;
}

/** A chart of metrics over the page's time range. */
export function MetricChart({
  series,
  project,
  ...chart
}: Pick<ChartData, "format" | "max"> & {
  title: string;
  series: readonly MetricSeries[];
  project?: string;
}) {
  const { data, error, isPending } = useMetrics(
    series.map((it) => it.query),
    { rangeMs: useTimeRange(), project },
  );
  const lines = series.flatMap(({ label, scale = 1, dashed }, index) =>
    (data?.[index]?.series ?? []).map(({ labels, values }) => ({
      label: typeof label === "string" ? label : label(labels),
      values: values.map((value) => (value === null ? null : value * scale)),
      dashed,
    })),
  );
  const partial = data?.find((result) => result.partial);
  const warning = data && error ? "Out of date" : partial && "Incomplete";
  const note = warning && (
    <Badge tone="warn" title={error?.message ?? partial?.warnings.join("\n")}>
      {warning}
    </Badge>
  );
  return (
    <Chart
      {...chart}
      timesMs={data?.[0]?.times_ms ?? []}
      lines={lines}
      note={note}
      placeholder={isPending ? <Spinner /> : error?.message}
    />
  );
}
