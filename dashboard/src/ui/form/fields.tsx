// Controlled form fields. `onChange` receives the value instead of an event.

import { type ComponentProps, useState } from "react";
import { useProject } from "~/api";
import { Field, type FieldProps } from "./Field";
import { type Choices, Select } from "./filters";

type Props<Tag extends "input" | "textarea" | "select", Value, Shown = Value> = FieldProps &
  Omit<ComponentProps<Tag>, "value" | "onChange"> & {
    value: Shown;
    onChange: (value: Value) => void;
  };
type NumberProps = Props<"input", number, number | null | undefined>;

/** One line of text. */
export function TextField({
  label,
  name,
  hint,
  error,
  onChange,
  ...input
}: Props<"input", string>) {
  return (
    <Field {...{ label, name, hint, error }}>
      {(control) => (
        <input
          className="input"
          autoComplete="off"
          autoCapitalize="off"
          spellCheck={false}
          {...control}
          {...input}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Field>
  );
}

/** Several lines of text in a fixed-width font. */
export function TextArea({
  label,
  name,
  hint,
  error,
  onChange,
  ...input
}: Props<"textarea", string>) {
  return (
    <Field {...{ label, name, hint, error }}>
      {(control) => (
        <textarea
          className="input mono"
          rows={4}
          spellCheck={false}
          {...control}
          {...input}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Field>
  );
}

const orBlank = (value: number | null | undefined) =>
  value == null || Number.isNaN(value) ? "" : value;

/** A number. An empty field gives `NaN`, which JSON encodes as `null`. */
export function NumberField({ label, name, hint, error, value, onChange, ...input }: NumberProps) {
  return (
    <Field {...{ label, name, hint, error }}>
      {(control) => (
        <input
          className="input"
          type="number"
          {...control}
          {...input}
          value={orBlank(value)}
          onChange={(event) => onChange(event.target.valueAsNumber)}
        />
      )}
    </Field>
  );
}

const UNIT_BYTES = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
type SizeUnit = keyof typeof UNIT_BYTES;

/** A size in bytes, entered with a unit and rounded to whole MiB. An empty field gives `NaN`. */
export function SizeField({ label, name, hint, error, value, onChange, ...input }: NumberProps) {
  const [typed, setTyped] = useState<{ amount: number; unit: SizeUnit; bytes: number }>();
  const bytes = value ?? Number.NaN;
  const natural: SizeUnit = bytes % UNIT_BYTES.GiB ? "MiB" : "GiB";
  // Keep what the user typed, unless the page has set another value since.
  const { amount, unit } =
    typed && (typed.bytes || 0) === (bytes || 0)
      ? typed
      : { amount: bytes / UNIT_BYTES[natural], unit: natural };
  function change(amount: number, unit: SizeUnit) {
    const bytes = Math.round((amount * UNIT_BYTES[unit]) / UNIT_BYTES.MiB) * UNIT_BYTES.MiB;
    setTyped({ amount, unit, bytes });
    onChange(bytes);
  }
  return (
    <Field {...{ label, name, hint, error }}>
      {(control) => (
        <div className="input-group">
          <input
            className="input"
            type="number"
            min={0}
            step="any"
            {...control}
            {...input}
            value={orBlank(amount)}
            onChange={(event) => change(event.target.valueAsNumber, unit)}
          />
          <Select<SizeUnit>
            label={`${label} unit`}
            disabled={input.disabled}
            options={["MiB", "GiB", "TiB"]}
            value={unit}
            onChange={(next) => change(amount, next)}
          />
        </div>
      )}
    </Field>
  );
}

/** One of several choices. */
export function SelectField<Value extends string>({
  label,
  name,
  hint,
  error,
  ...select
}: Props<"select", NoInfer<Value>, Value> & { options: Choices<Value> }) {
  return (
    <Field {...{ label, name, hint, error }}>
      {(control) => <Select {...control} {...select} />}
    </Field>
  );
}

/** A yes or no. */
export function CheckboxField({
  label,
  name,
  hint,
  error,
  value,
  onChange,
  ...input
}: Props<"input", boolean>) {
  return (
    <Field {...{ label, name, hint, error }}>
      {(control) => (
        <input
          type="checkbox"
          {...control}
          {...input}
          checked={value}
          onChange={(event) => onChange(event.target.checked)}
        />
      )}
    </Field>
  );
}

/** One of the projects that the user may see. */
export function ProjectField({
  label = "Project",
  ...field
}: Omit<Props<"select", string>, "label"> & { label?: string }) {
  const { projects } = useProject();
  return <SelectField label={label} options={projects.map((it) => it.name)} {...field} />;
}
