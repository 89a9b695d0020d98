// A field for a list of words.

import { useState } from "react";
import type { FieldProps } from "./Field";
import { TextField } from "./fields";

const parse = (text: string) => text.split(/[\s,]+/).filter(Boolean);

/** Edits a list as words separated by commas or spaces. The API validates them. */
export function ListField({
  value,
  onChange,
  ...field
}: FieldProps & { value: string[]; onChange: (words: string[]) => void; placeholder?: string }) {
  const [typed, setTyped] = useState("");
  function change(next: string) {
    setTyped(next);
    onChange(parse(next));
  }
  const text = parse(typed).join() === value.join() ? typed : value.join(", ");
  return <TextField {...field} value={text} onChange={change} />;
}
