// A VM's snapshots.

import { Camera, Trash2, Undo2 } from "lucide-react";
import { useState } from "react";
import { api, unwrap, useApi, waitForOperation } from "~/api";
import { formatDateTime } from "~/lib/format";
import {
  Button,
  ConfirmDialog,
  EmptyState,
  FormDialog,
  Loaded,
  Section,
  Table,
  TextField,
  toast,
} from "~/ui";
import { showWarnings, type Vm, type VmDialogProps, vmParams } from "./vm";

type Change = { verb: "Revert" | "Delete"; snapshot: string };

function TakeDialog({ vm, onClose }: VmDialogProps) {
  const [name, setName] = useState(
    `snapshot-${new Date().toJSON().slice(0, 19).replace(/[T:]/g, "-")}`,
  );
  const take = () =>
    unwrap(api.POST("/api/v1/vms/{vm}/snapshots", { params: vmParams(vm), body: { name } })).then(
      showWarnings,
    );
  return (
    <FormDialog
      title={`Take a snapshot of ${vm.name}`}
      submitLabel="Take snapshot"
      onSubmit={take}
      onClose={onClose}
    >
      <TextField
        label="Name"
        name="/name"
        hint="The snapshot includes the memory of a running VM, unless the VM uses UEFI."
        required
        value={name}
        onChange={setName}
      />
    </FormDialog>
  );
}

function ChangeDialog({ vm, onClose, verb, snapshot }: VmDialogProps & Change) {
  const params = { ...vmParams(vm), path: { vm: vm.id, snapshot } };
  const dialog = { confirmLabel: verb, typed: snapshot, onClose };
  const remove = () => unwrap(api.DELETE("/api/v1/vms/{vm}/snapshots/{snapshot}", { params }));
  async function revert() {
    const accepted = await unwrap(
      api.POST("/api/v1/vms/{vm}/snapshots/{snapshot}/revert", { params }),
    );
    showWarnings(accepted);
    waitForOperation(accepted.operation).then(
      () => toast(`Reverted ${vm.name} to ${snapshot}`),
      (error: Error) => toast(error.message, "danger"),
    );
  }
  return verb === "Revert" ? (
    <ConfirmDialog title={`Revert ${vm.name} to ${snapshot}`} onConfirm={revert} {...dialog}>
      Everything that the guest has written since this snapshot is lost. To keep it, take another
      snapshot first.
    </ConfirmDialog>
  ) : (
    <ConfirmDialog title={`Delete snapshot ${snapshot}`} onConfirm={remove} {...dialog}>
      You can no longer revert to this snapshot. The VM's current data does not change.
    </ConfirmDialog>
  );
}

/** Lists, takes, reverts to and deletes snapshots. */
export function SnapshotsTab({ vm }: { vm: Vm }) {
  const created = !["pending", "placed", "preparing"].includes(vm.state);
  const snapshots = useApi("/api/v1/vms/{vm}/snapshots", vmParams(vm), { enabled: created });
  const [taking, setTaking] = useState(false);
  const [change, setChange] = useState<Change>();
  if (!created)
    return (
      <EmptyState icon={Camera} title="Snapshots are available once a host has prepared the VM" />
    );
  const disabledReason = vm.operation && `Operation ${vm.operation.kind} is in progress`;
  const needs = ["write", "vms", vm.project] as const;
  return (
    <Section
      title="Snapshots"
      description={
        disabledReason ?? "Snapshots are stored inside the VM's disks, so they are not backups."
      }
      actions={
        <Button
          variant="primary"
          icon={Camera}
          needs={needs}
          disabledReason={disabledReason}
          onClick={() => setTaking(true)}
        >
          Take snapshot
        </Button>
      }
    >
      <Loaded query={snapshots}>
        {(rows) => (
          <Table
            label="Snapshots"
            rows={rows}
            rowKey={(it) => it.name}
            empty={
              <EmptyState icon={Camera} title="No snapshots">
                Take one before a risky change, so that you can undo it.
              </EmptyState>
            }
            columns={[
              { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
              {
                header: "Content",
                secondary: true,
                cell: (it) =>
                  ["running", "paused"].includes(it.state) ? "Disks and memory" : "Disks",
              },
              {
                header: "Taken",
                cell: (it) => formatDateTime(it.taken_at),
                sortBy: (it) => it.taken_at,
              },
            ]}
            actions={({ name: snapshot }) => [
              {
                label: "Revert",
                icon: Undo2,
                needs,
                disabledReason,
                onSelect: () => setChange({ verb: "Revert", snapshot }),
              },
              {
                label: "Delete",
                icon: Trash2,
                danger: true,
                needs: ["delete", "vms", vm.project],
                disabledReason,
                onSelect: () => setChange({ verb: "Delete", snapshot }),
              },
            ]}
          />
        )}
      </Loaded>
      {taking && <TakeDialog vm={vm} onClose={() => setTaking(false)} />}
      {change && <ChangeDialog vm={vm} {...change} onClose={() => setChange(undefined)} />}
    </Section>
  );
}
