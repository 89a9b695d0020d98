// Dialogs that submit a form or confirm an action.

import { useState } from "react";
import { Form, type FormProps } from "../form/Form";
import { TextField } from "../form/fields";
import { Dialog, type DialogProps } from "./Dialog";

type FrameProps = Omit<DialogProps, "footer" | "side">;

/** A form in a dialog, which closes when `onSubmit` succeeds unless `keepOpen` is set. */
export function FormDialog({
  title,
  onClose,
  wide,
  keepOpen,
  onSubmit,
  ...form
}: FrameProps & FormProps & { keepOpen?: boolean }) {
  async function submit() {
    await onSubmit();
    if (!keepOpen) onClose();
  }
  return (
    <Dialog title={title} onClose={onClose} wide={wide}>
      <Form {...form} onSubmit={submit} onCancel={onClose} />
    </Dialog>
  );
}

interface ConfirmProps extends FrameProps {
  confirmLabel: string;
  onConfirm: () => unknown;
  /** Text that the user must type first. Set it whenever the action deletes data. */
  typed?: string;
  /** Leaves the dialog open after the action, so that the caller can show its result. */
  keepOpen?: boolean;
  danger?: boolean;
}

/** Asks before an action. The children describe its consequences. */
export function ConfirmDialog({
  confirmLabel,
  onConfirm,
  typed,
  danger = true,
  children,
  ...frame
}: ConfirmProps) {
  const [text, setText] = useState("");
  const prompt = `Type ${typed} to confirm`;
  return (
    <FormDialog
      {...frame}
      danger={danger}
      submitLabel={confirmLabel}
      onSubmit={onConfirm}
      disabledReason={typed !== undefined && text.trim() !== typed && prompt}
    >
      <div className="prose">{children}</div>
      {typed !== undefined && <TextField label={prompt} value={text} onChange={setText} />}
    </FormDialog>
  );
}
