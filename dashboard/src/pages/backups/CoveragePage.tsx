// How well backups protect each VM.

import { ShieldCheck } from "lucide-react";
import { Link } from "react-router";
import { type Schema, useList, useProject } from "~/api";
import { MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { EmptyState, Page, Segmented, StateBadge, Table, Time, type Tone } from "~/ui";
import { useDialog } from "../access/shared";
import { BackupDialog } from "./BackupDialog";
import { BackupTabs } from "./BackupTabs";

const TONES: Record<Schema<"CoverageStatus">, Tone> = {
  overdue: "danger",
  failing: "danger",
  "no-backup": "warn",
  unscheduled: "warn",
  protected: "ok",
};

const FILTERS = [
  { value: "unprotected", label: "Unprotected" },
  { value: "all", label: "All VMs" },
];

/** Lists the unprotected VMs, or all of them. */
export default function CoveragePage() {
  const [show, setShow] = useUrlState("show", "unprotected");
  const query = { ...useProject().scope, unprotected: show !== "all" };
  // A VM becomes overdue without an event.
  const vms = useList("/api/v1/backup-coverage", query, { pollMs: 60_000 });
  const { dialog, open, close } = useDialog();
  return (
    <Page title="Backups" tabs={<BackupTabs />}>
      <div className="row">
        <Segmented label="VMs to show" options={FILTERS} value={show} onChange={setShow} />
      </div>
      <Table
        fill
        label="Coverage"
        list={vms}
        rowKey={(vm) => vm.id}
        empty={
          <EmptyState
            icon={ShieldCheck}
            title={query.unprotected ? "No unprotected VMs" : "No VMs"}
          />
        }
        actions={(vm) => [
          {
            label: "Back up now",
            needs: ["write", "backups", vm.project],
            onSelect: () => open(<BackupDialog vm={vm} onClose={close} />),
          },
        ]}
        columns={[
          { header: "VM", cell: (vm) => <Link to={paths.vm(vm, "backups")}>{vm.name}</Link> },
          {
            header: "Status",
            cell: ({ status, error }) => (
              <StateBadge state={status} tone={TONES[status]} title={error ?? undefined} />
            ),
          },
          {
            header: "Latest backup",
            cell: (vm) => (vm.latest_at ? <Time at={vm.latest_at} /> : "Never"),
          },
          { header: "RPO", secondary: true, cell: (vm) => vm.rpo ?? MISSING },
          { header: "Scheduled", secondary: true, cell: (vm) => (vm.scheduled ? "Yes" : "No") },
          { header: "Project", secondary: true, cell: (vm) => vm.project },
        ]}
      />
      {dialog}
    </Page>
  );
}
