// The fields of each type of alert condition.

import type { Schema } from "~/api";
import { MinutesField, QueryFields } from "~/pages/metrics/fields";
import { CheckboxField, NumberField, SelectField } from "~/ui";

type Condition = Schema<"AlertCondition">;
type Props = { value: Condition; onChange: (value: Condition) => void };

const query = { metric: "" };
const TYPES: { label: string; initial: Condition }[] = [
  { label: "A value crosses a threshold", initial: { type: "threshold", query } },
  { label: "A series stops reporting", initial: { type: "absence", query } },
  {
    label: "A value is forecast to reach zero",
    initial: { type: "forecast", query, zero_within_ms: 86_400_000 },
  },
  {
    label: "A value differs from previous weeks",
    initial: { type: "deviation", query, factor: 4, change_min: 0 },
  },
  {
    label: "Errors use up an error budget",
    initial: { type: "burn-rate", errors: query, total: query, objective: 0.999, factor: 14.4 },
  },
  { label: "A host is unreachable", initial: { type: "host-unreachable" } },
  { label: "A backup failed", initial: { type: "backup-failed" } },
  { label: "A VM is past its recovery point objective", initial: { type: "backup-overdue" } },
  { label: "A schedule failed", initial: { type: "schedule-failed" } },
  { label: "A storage pool is failing", initial: { type: "pool-unhealthy" } },
  { label: "A resource is not as desired", initial: { type: "not-as-desired" } },
  { label: "Another rule cannot be evaluated", initial: { type: "rule-failure" } },
];

function Parameters({ value, onChange }: Props) {
  const bind = <Variant extends Condition, Key extends keyof Variant & string>(
    it: Variant,
    key: Key,
  ) => ({
    name: `/spec/condition/${key}`,
    value: it[key],
    onChange: (next: Variant[Key]) => onChange({ ...it, [key]: next }),
  });
  return (
    <>
      {"query" in value && <QueryFields label="Query" {...bind(value, "query")} />}
      {value.type === "threshold" && (
        <>
          <CheckboxField
            label="Divide by another query"
            value={Boolean(value.divide_by)}
            onChange={(on) => onChange({ ...value, divide_by: on ? query : null })}
          />
          {value.divide_by && <QueryFields label="Divisor" {...bind(value, "divide_by")} />}
          <div className="grid-2">
            <NumberField label="Above" step="any" {...bind(value, "above")} />
            <NumberField label="Below" step="any" {...bind(value, "below")} />
          </div>
        </>
      )}
      {value.type === "forecast" && (
        <MinutesField label="Reaches zero within" required {...bind(value, "zero_within_ms")} />
      )}
      {value.type === "deviation" && (
        <div className="grid-2">
          <NumberField
            label="Tolerated standard deviations"
            required
            step="any"
            {...bind(value, "factor")}
          />
          <NumberField
            label="Always tolerated difference"
            required
            step="any"
            {...bind(value, "change_min")}
          />
        </div>
      )}
      {value.type === "burn-rate" && (
        <>
          <QueryFields label="Errors" {...bind(value, "errors")} />
          <QueryFields label="Total" {...bind(value, "total")} />
          <div className="grid-2">
            <NumberField
              label="Target ratio of successes"
              required
              step="any"
              {...bind(value, "objective")}
            />
            <NumberField
              label="Multiple of the error budget"
              required
              step="any"
              {...bind(value, "factor")}
            />
          </div>
        </>
      )}
    </>
  );
}

/** Edits a condition. Changing its type keeps the query. */
export function ConditionFields({ value, onChange }: Props) {
  function setType(type: string) {
    const next = TYPES.find((it) => it.initial.type === type)?.initial ?? value;
    onChange("query" in next && "query" in value ? { ...next, query: value.query } : next);
  }
  return (
    <>
      <SelectField
        label="Condition"
        name="/spec/condition"
        options={TYPES.map(({ label, initial }) => ({ label, value: initial.type }))}
        value={value.type}
        onChange={setType}
      />
      <Parameters value={value} onChange={onChange} />
    </>
  );
}
