// The field for a TOTP code.

import { TextField } from "~/ui";

/** Accepts six digits, and drops the space that authenticator apps put between them. */
export function CodeField({
  onChange,
  ...field
}: {
  name: string;
  value: string;
  autoFocus?: boolean;
  onChange: (code: string) => void;
}) {
  return (
    <TextField
      label="Authentication code"
      hint="The six digits that your authenticator app shows"
      required
      inputMode="numeric"
      autoComplete="one-time-code"
      pattern="[0-9]{6}"
      {...field}
      onChange={(text) => onChange(text.replace(/\s/g, ""))}
    />
  );
}
