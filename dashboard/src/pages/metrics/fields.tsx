// Form fields for metric queries, shared by the explorer and the alert dialogs.

import { useId, useState } from "react";
import { type Schema, useApi } from "~/api";
import * as bounds from "~/api/bounds";
import { type FieldProps, NumberField, SelectField, TextField } from "~/ui";
import { formatMatchers, parseMatchers, splitList } from "./matchers";
import "./metrics.css";

type Query = Schema<"SeriesQuery">;
type Props<Value> = FieldProps & {
  value?: Value | null;
  onChange: (value: Value) => void;
  required?: boolean;
};

/** The ways to combine several series. */
export const AGGREGATIONS = ["sum", "mean", "min", "max", "count", "percentile"] as const;
/** The ways to reduce the samples in a window. */
export const FUNCTIONS = ["last", "rate", "slope", ...AGGREGATIONS] as const;

/** Label matchers. `value` only sets the initial text. */
export function MatchersField({ value, onChange, ...field }: Props<Schema<"LabelMatcher">[]>) {
  const [text, setText] = useState(formatMatchers(value ?? []));
  return (
    <TextField
      hint="For example: host=h1|h2, site!=edge"
      pattern="[^,=]+=[^,]*(,[^,=]+=[^,]*)*"
      {...field}
      value={text}
      onChange={(next) => {
        setText(next);
        onChange(parseMatchers(next));
      }}
    />
  );
}

/** A comma-separated list. `value` only sets the initial text. */
export function ListField({ value, onChange, ...field }: Props<string[]>) {
  const [text, setText] = useState(value?.join(", ") ?? "");
  return (
    <TextField
      hint="Separated by commas"
      {...field}
      value={text}
      onChange={(next) => {
        setText(next);
        onChange(splitList(next));
      }}
    />
  );
}

/** A duration in milliseconds, entered in minutes. An empty field gives `NaN`. */
export function MinutesField({ label, value, onChange, ...field }: Props<number>) {
  return (
    <NumberField
      label={`${label} (minutes)`}
      min={0}
      step="any"
      {...field}
      value={value == null ? value : value / 60_000}
      onChange={(minutes) => onChange(Math.round(minutes * 60_000))}
    />
  );
}

type QueryFieldsProps = Props<Query> & {
  /** Offers `top`, which alert rules ignore. */
  showTop?: boolean;
};

/** The fields of a query. `name` is the query's JSON pointer in the request. */
export function QueryFields({ label, name = "", value, onChange, showTop }: QueryFieldsProps) {
  const listId = useId();
  const metrics = useApi("/api/v1/metrics/names").data?.items ?? [];
  const query: Query = value ?? { metric: "" };
  const set = (change: Partial<Query>) => onChange({ ...query, ...change });
  const find = (metric: string) => metrics.find((it) => it.name === metric);
  const isUnknown = query.metric !== "" && metrics.length > 0 && !find(query.metric);
  function setMetric(metric: string) {
    const kind = find(metric)?.kind;
    set(kind ? { metric, function: kind === "counter" ? "rate" : "mean" } : { metric });
  }
  return (
    <fieldset className="query-fields">
      <legend>{label}</legend>
      <TextField
        label="Metric"
        name={`${name}/metric`}
        required
        list={listId}
        hint={isUnknown ? "No stored series has this name" : find(query.metric)?.help}
        value={query.metric}
        onChange={setMetric}
      />
      <datalist id={listId}>
        {metrics.map((it) => (
          <option key={it.name} value={it.name} />
        ))}
      </datalist>
      <MatchersField
        label="Filter"
        name={`${name}/matchers`}
        value={query.matchers}
        onChange={(matchers) => set({ matchers })}
      />
      <SelectField
        label="Function"
        options={FUNCTIONS}
        value={query.function ?? "last"}
        onChange={(it) => set({ function: it })}
      />
      <MinutesField
        label="Window"
        name={`${name}/window_ms`}
        hint="Optional"
        value={query.window_ms}
        onChange={(window_ms) => set({ window_ms })}
      />
      <ListField
        label="Group by labels"
        name={`${name}/group_by`}
        value={query.group_by}
        onChange={(group_by) => set({ group_by })}
      />
      <SelectField<string>
        label="Aggregation"
        options={[
          { value: "", label: query.group_by?.length ? "default (sum)" : "none" },
          ...AGGREGATIONS,
        ]}
        value={query.aggregate ?? ""}
        onChange={(text) => set({ aggregate: AGGREGATIONS.find((it) => it === text) })}
      />
      {showTop && (
        <NumberField
          label="Highest series only"
          name={`${name}/top`}
          min={1}
          value={query.top}
          onChange={(top) => set({ top })}
        />
      )}
      {[query.function, query.aggregate].includes("percentile") && (
        <NumberField
          label="Percentile"
          name={`${name}/percentile`}
          {...bounds.SeriesQuery.percentile}
          step="any"
          placeholder="95"
          value={query.percentile}
          onChange={(percentile) => set({ percentile })}
        />
      )}
    </fieldset>
  );
}
