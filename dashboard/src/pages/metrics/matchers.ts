// The text form of label matchers, which the CLI and `GET /metrics/query` also use.

import type { Schema } from "~/api";

type Matcher = Schema<"LabelMatcher">;

/** Splits a comma-separated list, dropping spaces and empty items. */
export const splitList = (text: string) =>
  text
    .split(",")
    .map((it) => it.trim())
    .filter(Boolean);

/** Formats matchers as `vm=web|db,device!=vda`. */
export function formatMatchers(matchers: Matcher[] = []): string {
  return matchers
    .map((it) => `${it.label}${it.negate ? "!=" : "="}${it.values.join("|")}`)
    .join(",");
}

/** Reverses `formatMatchers`. An item without `=` gets no values, which the API refuses. */
export function parseMatchers(text: string): Matcher[] {
  return splitList(text).map((item) => {
    const [, label = item, not, values] = /^(.*?)\s*(!?)=\s*(.*)$/.exec(item) ?? [];
    return { label, negate: Boolean(not), values: values?.split("|") ?? [] };
  });
}
