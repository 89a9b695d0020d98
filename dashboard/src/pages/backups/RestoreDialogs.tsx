// Dialogs that restore a backup or test whether it boots.

import { useState } from "react";
import { useNavigate } from "react-router";
import { api, errorText, type Schema, unwrap, waitForOperation } from "~/api";
import { paths } from "~/lib/paths";
import {
  CheckboxField,
  ConfirmDialog,
  FormDialog,
  ProjectField,
  SelectField,
  TextField,
  toast,
} from "~/ui";
import { type Backup, backupParams } from "./backup";

type Props = { backup: Backup; onClose: () => void };
type Start = Schema<"RestoreStart">;

const STARTS: { value: Start; label: string }[] = [
  { value: "leave-stopped", label: "Leave it stopped" },
  { value: "start", label: "When its disks are complete" },
  { value: "live", label: "At once, while its data arrives" },
];

const showError = (error: unknown) => toast(errorText(error), "danger");

/** Returns the field for the VM's start, and a function that restores and opens the VM. */
function useRestore(backup: Backup) {
  const [start, setStart] = useState<Start>("leave-stopped");
  const navigate = useNavigate();
  async function restore(to: Schema<"RestoreDestination">) {
    const request = { params: backupParams(backup), body: { to, start } };
    const accepted = await unwrap(api.POST("/api/v1/backups/{backup}/restore", request));
    for (const warning of accepted.warnings ?? []) toast(warning, "warn");
    waitForOperation(accepted.operation).catch(showError);
    if (backup.is_volume) await navigate(paths.volumes());
    else if (accepted.vm) await navigate(paths.vm(accepted.vm));
  }
  const startField = (
    <SelectField label="Start the VM" options={STARTS} value={start} onChange={setStart} />
  );
  return { startField, restore };
}

/** Creates a VM from a backup. */
export function RestoreAsNewDialog({ backup, onClose }: Props) {
  const [name, setName] = useState(backup.vm_name + (backup.vm_exists ? "-restored" : ""));
  const [host, setHost] = useState("");
  const [keepIdentity, setKeepIdentity] = useState(false);
  const [keepLabels, setKeepLabels] = useState(false);
  const [offline, setOffline] = useState(false);
  const [project, setProject] = useState(backup.project);
  const { startField, restore } = useRestore({ ...backup, project });
  return (
    <FormDialog
      title={`Restore ${backup.name} as a new VM`}
      submitLabel="Restore"
      onSubmit={() =>
        restore({
          type: "new-vm",
          name,
          host: host || null,
          from_project: backup.project,
          keep_identity: keepIdentity,
          keep_labels: keepLabels,
          networks: offline ? [] : null,
        })
      }
      onClose={onClose}
    >
      <TextField label="Name" name="/to/name" required value={name} onChange={setName} />
      <ProjectField value={project} onChange={setProject} />
      <TextField label="Host" name="/to/host" placeholder="Any" value={host} onChange={setHost} />
      {startField}
      <CheckboxField label="Leave out its NICs" value={offline} onChange={setOffline} />
      {!keepIdentity && (
        <CheckboxField
          label="Copy the labels"
          hint="The original's schedules and security groups then act on the copy too."
          value={keepLabels}
          onChange={setKeepLabels}
        />
      )}
      {!backup.vm_exists && (
        <CheckboxField
          label="Keep the original's identity"
          hint="Its ID, MAC addresses and user-data. The original must not be running anywhere."
          value={keepIdentity}
          onChange={setKeepIdentity}
        />
      )}
    </FormDialog>
  );
}

/** Creates a volume from the backup of one. */
export function RestoreVolumeDialog({ backup, onClose }: Props) {
  const [name, setName] = useState(backup.vm_name + (backup.vm_exists ? "-restored" : ""));
  const [host, setHost] = useState("");
  const { restore } = useRestore(backup);
  return (
    <FormDialog
      title={`Restore ${backup.name} as a new volume`}
      submitLabel="Restore"
      onSubmit={() => restore({ type: "new-vm", name, host: host || null })}
      onClose={onClose}
    >
      <TextField label="Name" name="/to/name" required value={name} onChange={setName} />
      <TextField label="Host" name="/to/host" placeholder="Any" value={host} onChange={setHost} />
    </FormDialog>
  );
}

/** Replaces disks of the VM that was backed up. */
export function RestoreInPlaceDialog({ backup, onClose }: Props) {
  const [disk, setDisk] = useState("");
  const { startField, restore } = useRestore(backup);
  const disks = [
    { value: "", label: "All, with UEFI and TPM state" },
    ...backup.disks.map((it) => it.name),
  ];
  return (
    <ConfirmDialog
      title={`Restore ${backup.name} in place`}
      confirmLabel="Restore"
      typed={backup.vm_name}
      onConfirm={() => restore({ type: "in-place", disks: disk ? [disk] : [] })}
      onClose={onClose}
    >
      <p>
        This discards what {backup.vm_name} has written since the backup. The VM must be stopped.
      </p>
      <SelectField label="Disks" options={disks} value={disk} onChange={setDisk} />
      {startField}
    </ConfirmDialog>
  );
}

/** Starts a boot test, and shows its result when it ends. */
export function BootTestDialog({ backup, onClose }: Props) {
  const [text, setText] = useState("");
  async function start() {
    const request = { params: backupParams(backup), body: { expect: text || null } };
    const { operation } = await unwrap(api.POST("/api/v1/backups/{backup}/test", request));
    waitForOperation(operation).then(() => toast(`${backup.name} boots`), showError);
  }
  return (
    <FormDialog title={`Test ${backup.name}`} submitLabel="Test" onSubmit={start} onClose={onClose}>
      <p>A temporary VM without a network boots from the backup.</p>
      <TextField
        label="Expected console text"
        name="/expect"
        hint="By default, the test waits for a login prompt or the guest agent."
        value={text}
        onChange={setText}
      />
    </FormDialog>
  );
}
