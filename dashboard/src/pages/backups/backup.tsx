// Parts that the pages about backups share.

import { Link } from "react-router";
import type { Schema } from "~/api";
import { paths } from "~/lib/paths";
import { Badge, StateBadge, type Tone } from "~/ui";

export type Backup = Schema<"BackupView">;

/** The parameters of a route below `/backups/{backup}`. */
export const backupParams = ({ id, project }: Pick<Backup, "id" | "project">) => ({
  path: { backup: id },
  query: { project },
});

const TONES: Record<Backup["state"], Tone> = {
  running: "info",
  complete: "ok",
  failed: "danger",
  damaged: "danger",
  deleting: "info",
};

/** A backup's state, and whether it is protected. */
export function BackupBadges({ backup }: { backup: Backup }) {
  const { state, error } = backup;
  return (
    <>
      <StateBadge state={state} tone={TONES[state]} title={error ?? undefined} />{" "}
      {backup.protected && <Badge>protected</Badge>}
      {backup.distrust && <Badge tone="danger">untrusted</Badge>}
    </>
  );
}

/** Links to a backup's VM, if it still exists. */
export function BackupVm({ backup }: { backup: Backup }) {
  const { project, vm_name: name, vm_exists } = backup;
  if (backup.is_volume) return `${name} (${vm_exists ? "" : "deleted "}volume)`;
  if (!vm_exists) return `${name} (deleted)`;
  return <Link to={paths.vm({ project, name }, "backups")}>{name}</Link>;
}
