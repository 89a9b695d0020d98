// Parts of an operation that the page and the drawer both show.

import { useState } from "react";
import { Link } from "react-router";
import { api, type Schema, unwrap } from "~/api";
import { formatDuration, sentenceCase } from "~/lib/format";
import { useNow } from "~/lib/hooks";
import { paths } from "~/lib/paths";
import { Button, ConfirmDialog, Progress, StateBadge } from "~/ui";

type Props = { operation: Schema<"OperationView"> };

/** Hosts measure progress without sending events, so running operations are read again. */
export const PROGRESS_POLL_MS = 2_000;

/** Names the action, and links to its object. */
export function OperationTitle({ operation: { kind, subject, project } }: Props) {
  const links: Record<string, string> = {
    vm: paths.vm({ project, name: subject.id }),
    host: paths.host(subject.id),
    image: paths.images(),
    backup: paths.backup({ project, name: subject.id }),
    volume: paths.volumes(),
    "recovery-plan": paths.federation("recovery"),
    cluster: kind === "rebalance" ? paths.scheduling("rebalancer") : paths.cluster(),
  };
  const to = subject.name && kind !== "delete-vm" && links[subject.kind];
  return (
    <span>
      {sentenceCase(kind.replaceAll("-", " ").replace(/\b(vm|ca)\b/, (word) => word.toUpperCase()))}{" "}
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

/** Shows the phase of a running operation, with its progress and the time left if they are known. */
export function OperationProgress({ operation: { phase, percent, estimated_end } }: Props) {
  const now = useNow();
  if (!phase) return null;
  if (percent == null) return <span>{sentenceCase(phase)}</span>;
  const left = estimated_end && formatDuration(Math.max(Date.parse(estimated_end) - now, 1_000));
  const detail = `${phase}, ${percent} %${left ? `, ${left} left` : ""}`;
  return <Progress label="Progress" value={percent} max={100} detail={sentenceCase(detail)} />;
}

/** Cancels after confirmation. Renders nothing if the operation cannot be cancelled. */
export function CancelButton({ operation: { id, cancel, subject, project } }: Props) {
  const [asking, setAsking] = useState(false);
  if (!cancel) return null;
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
          typed={cancel.deletes_vm ? name : undefined}
          onConfirm={() => unwrap(api.POST("/api/v1/operations/{operation}/cancel", { params }))}
          onClose={() => setAsking(false)}
        >
          {cancel.effect}
        </ConfirmDialog>
      )}
    </>
  );
}
