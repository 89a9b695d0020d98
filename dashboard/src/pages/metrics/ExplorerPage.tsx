// Charts any stored metric. The query is kept in the URL.

import { ChartLine } from "lucide-react";
import { useState } from "react";
import { useSearchParams } from "react-router";
import { type MetricQuery, type Schema, useProject } from "~/api";
import { formatByteRate, formatBytes, formatNumber } from "~/lib/format";
import { Button, Card, EmptyState, Form, MetricChart, Page, TimeRangePicker } from "~/ui";
import { AGGREGATIONS, FUNCTIONS, QueryFields } from "./fields";
import { formatMatchers, parseMatchers, splitList } from "./matchers";

const SERIES_DEFAULT = 6;

const EXAMPLES = [
  { label: "CPU by VM", metric: "novacron_vm_cpu_seconds_total", function: "rate", group_by: "vm" },
  {
    label: "Memory by VM",
    metric: "novacron_vm_memory_rss_bytes",
    function: "mean",
    group_by: "vm",
  },
  {
    label: "Disk writes by VM",
    metric: "novacron_vm_disk_written_bytes_total",
    function: "rate",
    group_by: "vm",
  },
];

function readQuery(params: URLSearchParams): MetricQuery {
  const text = (name: string) => params.get(name) || undefined;
  const number = (name: string) => (text(name) ? Number(text(name)) : undefined);
  return {
    metric: text("metric") ?? "",
    match: text("match"),
    function: FUNCTIONS.find((it) => it === text("function")) ?? "mean",
    aggregate: AGGREGATIONS.find((it) => it === text("aggregate")),
    group_by: text("group_by"),
    window_ms: number("window_ms"),
    percentile: number("percentile"),
    top: number("top") ?? SERIES_DEFAULT,
  };
}

function valueFormat(query: MetricQuery) {
  if (!/_bytes(_total)?$/.test(query.metric) || [query.function, query.aggregate].includes("count"))
    return formatNumber;
  return query.function === "rate" || query.function === "slope" ? formatByteRate : formatBytes;
}

function seriesName(labels: Record<string, string>): string {
  return (
    Object.entries(labels)
      .filter(([key]) => key !== "vm_id" || !labels.vm)
      .map((pair) => pair.join("="))
      .join(" ") || "All series"
  );
}

function QueryForm({ query: { match = "", group_by = "", ...rest } }: { query: MetricQuery }) {
  const [params, setParams] = useSearchParams();
  const [draft, setDraft] = useState<Schema<"SeriesQuery">>({
    ...rest,
    matchers: parseMatchers(match),
    group_by: splitList(group_by),
  });
  function run() {
    const { matchers, ...fields } = draft;
    const all = {
      ...fields,
      match: formatMatchers(matchers),
      group_by: fields.group_by?.join(","),
      range: params.get("range"),
    };
    setParams(
      new URLSearchParams(
        Object.entries(all).flatMap(([key, value]) =>
          value || value === 0 ? [[key, String(value)]] : [],
        ),
      ),
    );
  }
  return (
    <Form submitLabel="Run query" onSubmit={run}>
      <QueryFields label="Query" showTop value={draft} onChange={setDraft} />
    </Form>
  );
}

/** A query form with the chart of its result. */
export default function ExplorerPage() {
  const query = readQuery(useSearchParams()[0]);
  const { selected } = useProject();
  return (
    <Page title="Metrics" actions={<TimeRangePicker />}>
      <div className="stack explorer">
        <Card>
          <QueryForm key={JSON.stringify(query)} query={query} />
        </Card>
        {query.metric ? (
          <MetricChart
            key={query.metric}
            title={query.metric}
            project={selected}
            format={valueFormat(query)}
            series={[{ label: seriesName, query }]}
          />
        ) : (
          <EmptyState
            icon={ChartLine}
            title="Choose a metric"
            action={EXAMPLES.map(({ label, ...params }) => (
              <Button key={label} to={`?${new URLSearchParams({ ...params, aggregate: "sum" })}`}>
                {label}
              </Button>
            ))}
          >
            Type part of a name, such as cpu or memory, to see the stored metrics.
          </EmptyState>
        )}
      </div>
    </Page>
  );
}
