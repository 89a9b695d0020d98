// The backups of the selected projects.

import { useList, useProject } from "~/api";
import { useUrlState } from "~/lib/url-state";
import { Page, SearchInput } from "~/ui";
import { BackupTable } from "./BackupTable";
import { BackupTabs } from "./BackupTabs";

/** Lists backups, newest first. Their names start with the name of their VM. */
export default function BackupListPage() {
  const [prefix, setPrefix] = useUrlState("name");
  const backups = useList("/api/v1/backups", {
    ...useProject().scope,
    name_prefix: prefix || undefined,
  });
  return (
    <Page title="Backups" tabs={<BackupTabs />}>
      <div className="row">
        <SearchInput label="Search backups" value={prefix} onChange={setPrefix} />
      </div>
      <BackupTable fill list={backups} />
    </Page>
  );
}
