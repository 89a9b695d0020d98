// Starts maintenance of a repository and shows its results.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { sentenceCase } from "~/lib/format";
import { Badge, Button, Dialog, FormDialog, Properties, SelectField, TextField, Time } from "~/ui";
import type { Repository } from "./RepositoryDialog";

interface Props {
  repository: Repository;
  onClose: () => void;
}

export const paramsOf = ({ id }: Repository) => ({ path: { repository: id } });

/** Queues a task without waiting for it. */
export const startTask = (repository: Repository, body: Schema<"MaintenanceTask">) =>
  unwrap(
    api.POST("/api/v1/repositories/{repository}/maintenance", {
      params: paramsOf(repository),
      body,
    }),
  );

/** Shows the running task, or else a failed one. */
export function RepositoryStatus({ operations, maintenance, ready }: Repository) {
  const failed = maintenance.find((it) => it.failed);
  if (operations[0]) return <Badge tone="info">{operations[0].kind}</Badge>;
  if (failed) return <Badge tone="danger">{`${failed.task} failed`}</Badge>;
  return <Badge tone={ready ? "ok" : "warn"}>{ready ? "ready" : "not checked"}</Badge>;
}

/** Shows the latest result of each task. */
export function ResultsDialog({ repository, onClose }: Props) {
  const footer = <Button onClick={onClose}>Done</Button>;
  return (
    <Dialog wide title={`Maintenance of ${repository.name}`} onClose={onClose} footer={footer}>
      <Properties
        items={repository.maintenance.map(({ task, failed, message, finished_at }) => [
          sentenceCase(task),
          <span key={task}>
            {failed && <Badge tone="danger">failed</Badge>} {message} (<Time at={finished_at} />)
          </span>,
        ])}
      />
    </Dialog>
  );
}

/** Copies backups to one of the repositories named in `others`. */
export function SyncDialog({ repository, others, onClose }: Props & { others: string[] }) {
  const [to, setTo] = useState(others[0] ?? "");
  return (
    <FormDialog
      title={`Sync repository ${repository.name}`}
      submitLabel="Sync"
      onSubmit={() => startTask(repository, { kind: "sync", to })}
      onClose={onClose}
    >
      <SelectField label="Copy to" name="/to" options={others} value={to} onChange={setTo} />
    </FormDialog>
  );
}

/** Gives the hosts of one site, or of all sites, new keys for their backups. */
export function RotateKeysDialog({ onClose }: { onClose: () => void }) {
  const [site, setSite] = useState("");
  const rotate = () =>
    unwrap(api.POST("/api/v1/backup-keys/rotate", { body: { site: site || null } }));
  return (
    <FormDialog title="Rotate backup keys" submitLabel="Rotate" onSubmit={rotate} onClose={onClose}>
      <TextField
        label="Site"
        name="/site"
        placeholder="All sites"
        hint="The next backup of each VM sends all its data again. Existing backups stay restorable."
        value={site}
        onChange={setSite}
      />
    </FormDialog>
  );
}
