// Queries of metric history. The queries of a page are sent together, on a shared schedule.

import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { api, unwrap } from "./client";
import { isTransient } from "./error";
import { IDLE_POLL_MS } from "./query-client";
import type { Schema } from "./types";

const BATCH_PATH = "/api/v1/metrics/batch";
const BATCH_QUERIES_MAX = 32;
const GATHER_MS = 30;
const STEP_MIN_MS = 10_000;
/** A rate needs two samples in each window. */
const WINDOW_MIN_MS = 30_000;

/** The parameters of `GET /metrics/query` that select and combine series. */
export interface MetricQuery {
  metric: string;
  /** Label matchers, such as `vm=web|db,device!=vda`. */
  match?: string;
  function?: "last" | "mean" | "min" | "max" | "sum" | "count" | "rate" | "slope" | "percentile";
  aggregate?: "sum" | "mean" | "min" | "max" | "count" | "percentile";
  /** Comma-separated label names. */
  group_by?: string;
  percentile?: number;
  top?: number;
  window_ms?: number;
}

type Results = Schema<"QueryResult">[];

async function send(query: string[], project?: string): Promise<Results> {
  const scope = project ? { project } : { all_projects: true };
  return (await unwrap(api.GET(BATCH_PATH, { params: { query: { query, ...scope } } }))).results;
}

/** The batches that have not been sent yet, by project. */
const batches = new Map<string | undefined, { queries: string[]; results: Promise<Results> }>();

function startBatch(project?: string) {
  const queries: string[] = [];
  const results = new Promise((resolve) => setTimeout(resolve, GATHER_MS)).then(() => {
    if (batches.get(project)?.queries === queries) batches.delete(project);
    return send(queries, project);
  });
  batches.set(project, { queries, results });
  return { queries, results };
}

async function sendInBatch(queries: string[], project?: string): Promise<Results> {
  const open = batches.get(project);
  const batch =
    open && open.queries.length + queries.length <= BATCH_QUERIES_MAX ? open : startBatch(project);
  const end = batch.queries.push(...queries);
  try {
    return (await batch.results).slice(end - queries.length, end);
  } catch (error) {
    if (isTransient(error) || batch.queries.length === queries.length) throw error;
    // One refused query fails its whole batch, which must not empty the other charts.
    return send(queries, project);
  }
}

interface MetricOptions {
  rangeMs: number;
  /** The most points to return for each series. */
  points?: number;
  /** The project whose VMs to include; all readable projects if omitted. */
  project?: string;
  enabled?: boolean;
}

/** Returns one result for each query, over the last `rangeMs`. The default function is `mean`. */
export function useMetrics(
  queries: readonly MetricQuery[],
  { rangeMs, points = 120, project, enabled = true }: MetricOptions,
) {
  const stepMs = Math.max(Math.ceil(rangeMs / points), STEP_MIN_MS);
  const encoded = queries.map((query) => {
    const params = {
      ...query,
      function: query.function ?? "mean",
      window_ms: query.window_ms ?? Math.max(stepMs, WINDOW_MIN_MS),
      since_ms: rangeMs,
      step_ms: stepMs,
    };
    return new URLSearchParams(
      Object.entries(params).flatMap(([name, value]) =>
        value === undefined ? [] : [[name, String(value)]],
      ),
    ).toString();
  });
  return useQuery({
    queryKey: [BATCH_PATH, project, encoded],
    queryFn: () => sendInBatch(encoded, project),
    enabled: enabled && queries.length > 0,
    placeholderData: keepPreviousData,
    // Aligning to the clock puts charts that appeared at different times into the same batch.
    refetchInterval: () => IDLE_POLL_MS - (Date.now() % IDLE_POLL_MS),
  });
}
