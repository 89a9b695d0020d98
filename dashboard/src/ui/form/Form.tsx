// A form that submits to the API and shows each error beside its field.

import { type ReactNode, type SyntheticEvent, useState } from "react";
import { flushSync } from "react-dom";
import { type Permission, useDenial } from "~/api";
import { Button } from "../Button";
import { ErrorNotice, Notice } from "../feedback";
import { placeErrors } from "./errors";
import { FieldErrors } from "./Field";

/** Properties of `Form`. */
export interface FormProps {
  /** Sends the request. The form shows what it throws. */
  onSubmit: () => unknown;
  submitLabel: string;
  onCancel?: () => void;
  needs?: Permission;
  disabledReason?: string | false | null;
  danger?: boolean;
  children?: ReactNode;
}

function focusFirstError(form: HTMLFormElement) {
  const control = form.querySelector<HTMLElement>("[aria-invalid=true], :invalid:not(fieldset)");
  control?.closest("details")?.setAttribute("open", "");
  control?.focus();
  // A control outside a `Field` has no place for its message, so the browser shows it.
  if (control && !control.closest(".field")) form.reportValidity();
}

/** A form with its submit button. */
export function Form({
  onSubmit,
  submitLabel,
  onCancel,
  needs,
  disabledReason,
  danger,
  children,
}: FormProps) {
  const [busy, setBusy] = useState(false);
  const [failure, setFailure] = useState<ReturnType<typeof placeErrors> & { error: unknown }>();
  const reason = useDenial(needs) ?? disabledReason;

  async function submit(event: SyntheticEvent<HTMLFormElement>) {
    event.preventDefault();
    // React passes events from a dialog's form on to the form that rendered the dialog.
    event.stopPropagation();
    const form = event.currentTarget;
    if (busy || reason) return;
    if (!form.checkValidity()) return focusFirstError(form);
    setBusy(true);
    setFailure(undefined);
    try {
      await onSubmit();
    } catch (error) {
      const names = [...form.querySelectorAll<HTMLElement>(".field")].flatMap(
        (it) => it.dataset.name ?? [],
      );
      flushSync(() => setFailure({ error, ...placeErrors(error, names) }));
      focusFirstError(form);
    } finally {
      setBusy(false);
    }
  }

  return (
    <form className="stack" noValidate onSubmit={submit}>
      <FieldErrors value={failure?.byField}>{children}</FieldErrors>
      <div className="stack form-footer">
        {failure?.unplaced.map((text) => (
          <Notice key={text} tone="danger" title={text} />
        ))}
        {failure?.byField.size === 0 && failure.unplaced.length === 0 && (
          <ErrorNotice error={failure.error} />
        )}
        <div className="form-actions">
          {onCancel && <Button onClick={onCancel}>Cancel</Button>}
          <Button
            type="submit"
            variant={danger ? "danger" : "primary"}
            busy={busy}
            disabledReason={reason}
          >
            {submitLabel}
          </Button>
        </div>
      </div>
    </form>
  );
}
