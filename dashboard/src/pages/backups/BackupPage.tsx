// One backup.

import { useNavigate, useParams } from "react-router";
import { useApi } from "~/api";
import { formatBytes, formatDateTime, formatDuration } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Card, Loaded, Menu, Notice, Page, Properties, Time } from "~/ui";
import { useBackupActions } from "./actions";
import { BackupFiles } from "./BackupFiles";
import { type Backup, BackupBadges, BackupVm, backupParams } from "./backup";

const CONSISTENCY = {
  stopped: "The VM was stopped",
  frozen: "File systems were frozen by the guest agent",
  crash: "Crash-consistent, as after a power failure",
};

function Progress({ operation, project }: { operation: string; project: string }) {
  const params = { path: { operation }, query: { project } };
  const { data } = useApi("/api/v1/operations/{operation}", params, { pollMs: 2000 });
  return <Notice title="The backup is running">{data?.reason}</Notice>;
}

function Details({ backup }: { backup: Backup }) {
  const { operation, error, statistics: cost, boot_test: test } = backup;
  return (
    <>
      {operation && <Progress operation={operation} project={backup.project} />}
      {error && <Notice tone="danger">{error}</Notice>}
      {backup.distrust && (
        <Notice
          tone="warn"
          title="This backup may be forged"
        >{`No failover uses it: ${backup.distrust}.`}</Notice>
      )}
      <Card title="Summary">
        <Properties
          items={[
            ["VM", <BackupVm key="vm" backup={backup} />],
            ["Taken", formatDateTime(backup.taken_at)],
            ["Schedule", backup.schedule],
            ["Repository", backup.repository],
            ["ID in the repository", backup.manifest],
            ["Consistency", backup.consistency && CONSISTENCY[backup.consistency]],
            ["Disks", backup.disks.map((it) => `${it.name} (${formatBytes(it.size)})`).join(", ")],
            cost && ["Read", `${formatBytes(cost.read)} (${cost.full_read ?? "changes only"})`],
            cost && ["Stored", formatBytes(cost.stored)],
            cost && ["Duration", formatDuration(cost.duration_ms)],
            ["Verified", backup.verified_at ? <Time key="at" at={backup.verified_at} /> : "Never"],
            [
              "Boot test",
              test
                ? `${test.error ? `Failed: ${test.error}` : "Passed"} (${formatDateTime(test.at)})`
                : "Never",
            ],
          ]}
        />
      </Card>
      {backup.disks.length > 0 && <BackupFiles backup={backup} />}
    </>
  );
}

/** Shows the backup that the URL names. */
export default function BackupPage() {
  const { project = "", backup: id = "" } = useParams();
  const query = useApi("/api/v1/backups/{backup}", backupParams({ id, project }));
  const navigate = useNavigate();
  const { actions, dialog } = useBackupActions(() => void navigate(paths.backups()));
  const backup = query.data;
  return (
    <Page
      title={backup?.name ?? id}
      crumbs={[{ label: "Backups", to: paths.backups() }]}
      badge={backup && <BackupBadges backup={backup} />}
      actions={
        backup && (
          <Menu label="Actions" items={actions(backup)}>
            Actions
          </Menu>
        )
      }
    >
      <Loaded query={query}>{(it) => <Details backup={it} />}</Loaded>
      {dialog}
    </Page>
  );
}
