// Queries for the charts of one host.

import type { MetricSeries } from "~/ui";

/**
 * Describes the lines of the metric `novacron_NAME`; a counter is shown as a rate.
 * With `by` there is one line for each of the six highest values of that label.
 * `rename` turns such a value into the name of its line.
 */
export function hostSeries(
  host: string,
  name: string,
  {
    label,
    by,
    rename = String,
    match = [],
    ...line
  }: {
    label?: string;
    by?: string;
    rename?: (value: string) => string;
    match?: string[];
    scale?: number;
    dashed?: boolean;
  },
): MetricSeries {
  return {
    ...line,
    label: (labels) => [by && rename(labels[by] ?? ""), label].filter(Boolean).join(" "),
    query: {
      metric: `novacron_${name}`,
      match: [`host=${host}`, ...match].join(),
      function: name.endsWith("_total") ? "rate" : "mean",
      aggregate: "sum",
      ...(by ? { group_by: by, top: 6 } : {}),
    },
  };
}
