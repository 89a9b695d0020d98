// The backups of a stopped VM, and the restore of one of them.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { formatDateTime, sentenceCase } from "~/lib/format";
import { Button, ConfirmDialog, Dialog, ErrorNotice, Notice, Spinner, Table, toast } from "~/ui";
import { type LocalBackup, type LocalVm, listBackups, restoreBackup } from "./agent";

/** Lets the user choose a backup, and then confirm its restore. */
export function RestoreDialog({ vm, onClose }: { vm: LocalVm; onClose: () => void }) {
  const [chosen, setChosen] = useState<LocalBackup>();
  const { data, error } = useQuery({
    queryKey: ["backups", vm.id],
    queryFn: () => listBackups(vm),
    gcTime: 0,
    retry: false,
  });
  async function restore(backup: LocalBackup) {
    await restoreBackup(backup);
    toast(`The host is restoring ${vm.name}`);
  }
  if (chosen)
    return (
      <ConfirmDialog
        title={`Restore ${vm.name}`}
        confirmLabel="Restore"
        typed={vm.name}
        onConfirm={() => restore(chosen)}
        onClose={onClose}
      >
        The VM goes back to its data of {formatDateTime(chosen.taken_at)}, and stays stopped. Its
        current disks are kept, but only an administrator can bring them back.
      </ConfirmDialog>
    );
  const button = (backup: LocalBackup) => (
    <Button small onClick={() => setChosen(backup)}>
      Restore
      <span className="visually-hidden"> the backup of {formatDateTime(backup.taken_at)}</span>
    </Button>
  );
  return (
    <Dialog title={`Backups of ${vm.name}`} onClose={onClose}>
      <ErrorNotice error={error} />
      {!data && !error && <Spinner />}
      {data?.problems.map((problem) => (
        <Notice key={problem} tone="warn" title="The list may be incomplete">
          {sentenceCase(problem)}.
        </Notice>
      ))}
      {data && (
        <Table
          label="Backups"
          rows={data.items}
          rowKey={(backup) => `${backup.repository}/${backup.id}`}
          empty="This host found no backup of the VM"
          columns={[
            { header: "Taken", cell: (backup) => formatDateTime(backup.taken_at) },
            { header: "Repository", secondary: true, cell: (backup) => backup.repository },
            { header: "Actions", width: 100, cell: button },
          ]}
        />
      )}
    </Dialog>
  );
}
