// A field for an object's labels.

import { useState } from "react";
import type { FieldProps } from "./Field";
import { TextField } from "./fields";

type LabelMap = Record<string, string>;

const toText = (labels: LabelMap) =>
  Object.entries(labels)
    .map((pair) => pair.join("="))
    .join(", ");

function parse(text: string): LabelMap {
  const pairs = text
    .split(/[\s,]+/)
    .filter(Boolean)
    .map((pair) => pair.split("="));
  return Object.fromEntries(pairs.map(([key, ...value]) => [key, value.join("=")]));
}

/** Edits labels as `key=value` pairs. The API validates them. */
export function LabelsField({
  value,
  onChange,
  ...field
}: Partial<FieldProps> & { value: LabelMap; onChange: (labels: LabelMap) => void }) {
  const [typed, setTyped] = useState("");
  const text = toText(parse(typed)) === toText(value) ? typed : toText(value);
  function change(next: string) {
    setTyped(next);
    onChange(parse(next));
  }
  return (
    <TextField
      label="Labels"
      name="/labels"
      hint="Pairs of key=value, separated by commas"
      {...field}
      value={text}
      onChange={change}
    />
  );
}
