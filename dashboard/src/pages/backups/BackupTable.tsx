// A list of backups.

import { Archive } from "lucide-react";
import { Link } from "react-router";
import type { PagedList } from "~/api";
import { formatBytes } from "~/lib/format";
import { paths } from "~/lib/paths";
import { EmptyState, Table, Time } from "~/ui";
import { useBackupActions } from "./actions";
import { type Backup, BackupBadges, BackupVm } from "./backup";

/** Shows backups with their menus. */
export function BackupTable({ list, fill }: { list: PagedList<Backup>; fill?: boolean }) {
  const { actions, dialog } = useBackupActions();
  return (
    <>
      <Table
        fill={fill}
        label="Backups"
        list={list}
        rowKey={(it) => it.id}
        actions={actions}
        empty={
          <EmptyState icon={Archive} title="No backups">
            Back up a VM from its page, or create a schedule.
          </EmptyState>
        }
        columns={[
          { header: "Name", cell: (it) => <Link to={paths.backup(it)}>{it.name}</Link> },
          { header: "State", cell: (it) => <BackupBadges backup={it} /> },
          { header: "VM", secondary: true, cell: (it) => <BackupVm backup={it} /> },
          { header: "Repository", secondary: true, cell: (it) => it.repository },
          { header: "Stored", secondary: true, cell: (it) => formatBytes(it.statistics?.stored) },
          { header: "Taken", cell: (it) => <Time at={it.taken_at} /> },
        ]}
      />
      {dialog}
    </>
  );
}
