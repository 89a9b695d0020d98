// Parts that the pages for users, roles, tokens, projects and secrets share.

import { type ReactNode, useState } from "react";
import { type Permission, useList, usePermissions } from "~/api";
import {
  Button,
  Command,
  ConfirmDialog,
  Dialog,
  type FieldProps,
  type MenuItem,
  SelectField,
  TextField,
} from "~/ui";

interface Removal {
  verb?: string;
  kind: string;
  name: string;
  consequence: ReactNode;
  needs?: Permission;
  /** Whether the user must type the name first. */
  typed?: boolean;
  run: () => unknown;
}

/** Holds a page's one open dialog. `removal` builds a menu item that asks before it acts. */
export function useDialog() {
  const [dialog, open] = useState<ReactNode>();
  const close = () => open(undefined);
  const removal = ({
    verb = "Delete",
    kind,
    name,
    consequence,
    needs,
    typed,
    run,
  }: Removal): MenuItem => ({
    label: verb,
    danger: true,
    needs,
    onSelect: () =>
      open(
        <ConfirmDialog
          title={`${verb} ${kind} ${name}`}
          confirmLabel={verb}
          typed={typed ? name : undefined}
          onConfirm={run}
          onClose={close}
        >
          {consequence}
        </ConfirmDialog>,
      ),
  });
  return { dialog, open, close, removal };
}

/** Headers that make an update fail if someone else has changed the object. */
export const ifUnchanged = ({ etag }: { etag: number }) => ({ "If-Match": `"${etag}"` });

/** Shows a token or a secret's value for copying. */
export function ValueDialog({
  title,
  value,
  note,
  onClose,
}: {
  title: string;
  value: string;
  note: string;
  onClose: () => void;
}) {
  return (
    <Dialog title={title} onClose={onClose} footer={<Button onClick={onClose}>Done</Button>}>
      <div className="stack">
        <p>{note}</p>
        <Command text={value} />
      </div>
    </Dialog>
  );
}

/** Shows a new API token. */
export function NewTokenDialog(props: { value: string; onClose: () => void }) {
  return (
    <ValueDialog
      title="New API token"
      note="Copy the token now. It is not shown again."
      {...props}
    />
  );
}

/** Chooses a role, or takes its name from users who may not list roles. `none` labels no choice. */
export function RoleField({
  none,
  ...field
}: FieldProps & { none?: string; value: string; onChange: (role: string) => void }) {
  const enabled = usePermissions().can("read", "roles");
  const roles = useList("/api/v1/roles", {}, { all: true, enabled });
  if (!enabled)
    return (
      <TextField
        hint="viewer, operator, admin, auditor or a custom role"
        required={!none}
        {...field}
      />
    );
  const options = roles.items.map(({ name }) => ({ value: name, label: name }));
  return (
    <SelectField options={none ? [{ value: "", label: none }, ...options] : options} {...field} />
  );
}
