// A field for the variables of a blueprint or site.

import { useState } from "react";
import type { Schema } from "~/api";
import { type FieldProps, TextArea } from "~/ui";

export type Variables = Record<string, Schema<"VariableValue">>;

/** Reads `name=value` lines. A value that prints as before keeps its type from `old`. */
function parse(text: string, old: Variables): Variables {
  const lines = text.split("\n").filter((line) => line.trim());
  const entries = lines.map((line) => {
    const [key = "", ...parts] = line.split("=");
    const [name, value] = [key.trim(), parts.join("=").trim()];
    if (name in old && String(old[name]) === value) return [name, old[name]];
    if (value === "true" || value === "false") return [name, value === "true"];
    return [name, /^(0|-?[1-9]\d{0,14})$/.test(value) ? Number(value) : value];
  });
  return Object.fromEntries(entries);
}

/** Edits variables as `name=value` lines. The API validates them. */
export function VariablesField({
  value,
  onChange,
  ...field
}: Partial<FieldProps> & { value: Variables; onChange: (variables: Variables) => void }) {
  const [initial] = useState(value);
  const [text, setText] = useState(() =>
    Object.entries(value)
      .map((pair) => pair.join("="))
      .join("\n"),
  );
  function change(next: string) {
    setText(next);
    onChange(parse(next, initial));
  }
  return (
    <TextArea
      label="Variables"
      placeholder="name=value"
      rows={3}
      {...field}
      value={text}
      onChange={change}
    />
  );
}
