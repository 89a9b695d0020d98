// The label, hint and error around a form control.

import { createContext, type ReactNode, useContext, useId, useState } from "react";
import { sentenceCase } from "~/lib/format";

/** The errors of the last submission, by field name. */
export const FieldErrors = createContext<Map<string, string> | undefined>(undefined);

/** Properties that all fields share. */
export interface FieldProps {
  label: string;
  /** The JSON pointer of the value in the request body, such as `/spec/vcpus`. */
  name?: string;
  hint?: ReactNode;
  /** An error that the page found itself. */
  error?: string | false | null;
}

type ControlProps = { id: string; "aria-invalid": boolean; "aria-describedby": string };

/** Wraps a control, which must take the attributes that `children` receives. */
export function Field({
  label,
  name,
  hint,
  error,
  children,
}: FieldProps & { children: (control: ControlProps) => ReactNode }) {
  const id = useId();
  const errors = useContext(FieldErrors);
  const [dismissed, setDismissed] = useState<typeof errors>();
  const [browserError, setBrowserError] = useState("");
  const message = error || browserError || (name && errors !== dismissed && errors?.get(name));
  return (
    <div
      className="field"
      data-name={name}
      onInvalid={(event) => setBrowserError((event.target as HTMLInputElement).validationMessage)}
      onChange={() => {
        setBrowserError("");
        setDismissed(errors);
      }}
    >
      <label htmlFor={id}>{label}</label>
      {children({ id, "aria-invalid": Boolean(message), "aria-describedby": `${id}-note` })}
      <div id={`${id}-note`} className="field-note">
        {message && (
          <p className="field-error" role="alert">
            {sentenceCase(message)}
          </p>
        )}
        {hint}
      </div>
    </div>
  );
}
