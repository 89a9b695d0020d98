// Parts of an operation that the page and the drawer both show.

import { useState } from "react";
import { Link } from "react-router";
import { api, type Schema, unwrap } from "~/api";
import { sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Button, ConfirmDialog, StateBadge } from "~/ui";

type Props = { operation: Schema<"OperationView"> };

/** The effect of cancelling, for the kinds of operations that allow it. */
const CANCEL_EFFECTS: Record<string, { text: string; deletes?: boolean }> = {
  "create-vm": { text: "This deletes the new VM.", deletes: true },
  "clone-vm": { text: "This deletes the clone. The original VM is not affected.", deletes: true },
  "start-vm": { text: "The VM returns to its previous state." },
  "migrate-vm": { text: "The VM stays on its current host, unless the switchover has happened." },
  "move-disks": { text: "The copy stops. Disks that have moved stay in the new pool." },
  "create-backup": { text: "The backup stops. Earlier backups are not affected." },
  "restore-vm": {
    text: "Unless the disks are already replaced, the VM keeps them. A new VM is deleted.",
  },
  "test-backup": { text: "The test stops and its temporary VM is deleted." },
  "drain-host": { text: "No further migrations start. VMs that have moved stay where they are." },
};

/** Names the action, and links to its object. */
export function OperationTitle({ operation: { kind, subject, project } }: Props) {
  const links: Record<string, string> = {
    vm: paths.vm({ project, name: subject.id }),
    host: paths.host(subject.id),
    image: paths.images(),
    backup: paths.backup({ project, name: subject.id }),
  };
  const to = subject.name && kind !== "delete-vm" && links[subject.kind];
  return (
    <span>
      {sentenceCase(kind.replaceAll("-", " ").replace("vm", "VM"))}{" "}
      {to ? (
        <Link to={to}>
          <strong>{subject.name}</strong>
        </Link>
      ) : (
        (subject.name ?? subject.id.slice(-8))
      )}
    </span>
  );
}

/** Shows the status. Unlike a running VM, a running operation has not succeeded yet. */
export function OperationBadge({ operation: { status } }: Props) {
  return <StateBadge state={status} tone={status === "running" ? "info" : undefined} />;
}

/** Cancels after confirmation. Renders nothing if the operation cannot be cancelled. */
export function CancelButton({ operation: { id, kind, status, subject, project } }: Props) {
  const [asking, setAsking] = useState(false);
  const effect = CANCEL_EFFECTS[kind];
  if (status !== "running" || !effect) return null;
  const name = subject.name ?? subject.id;
  const params = { path: { operation: id }, query: { project } };
  return (
    <>
      <Button
        small
        needs={["write", "operations", project]}
        aria-label={`Cancel operation on ${name}`}
        onClick={() => setAsking(true)}
      >
        Cancel
      </Button>
      {asking && (
        <ConfirmDialog
          title={`Stop the operation on ${name}`}
          confirmLabel="Stop operation"
          typed={effect.deletes ? name : undefined}
          onConfirm={() => unwrap(api.POST("/api/v1/operations/{operation}/cancel", { params }))}
          onClose={() => setAsking(false)}
        >
          {effect.text}
        </ConfirmDialog>
      )}
    </>
  );
}
