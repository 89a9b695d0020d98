// The tabs of the backup section.

import { usePermissions } from "~/api";
import { paths } from "~/lib/paths";
import { Tabs } from "~/ui";

const TABS = [
  { label: "Backups", to: paths.backups(), reads: "backups" },
  { label: "Coverage", to: paths.backups("coverage"), reads: "backups" },
  { label: "Repositories", to: paths.backups("repositories"), reads: "repositories" },
] as const;

/** Links to the pages of the section that the user may read. */
export function BackupTabs() {
  const { can } = usePermissions();
  return <Tabs label="Backup views" tabs={TABS.filter((it) => can("read", it.reads))} />;
}
