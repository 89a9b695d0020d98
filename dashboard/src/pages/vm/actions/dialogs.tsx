// Dialogs that rename, clone, rebuild, export, repin or delete a VM.

import { useState } from "react";
import { useNavigate, useParams } from "react-router";
import { api, unwrap, useList, withRefreshPaused } from "~/api";
import { paths } from "~/lib/paths";
import { offerUndo } from "~/pages/trash/restore";
import {
  CheckboxField,
  Command,
  ConfirmDialog,
  FormDialog,
  SelectField,
  TextArea,
  TextField,
  toast,
} from "~/ui";
import { saveFile, useAbortSignal } from "../transfer";
import { showWarnings, type VmDialogProps, vmParams } from "../vm";

/** Renames a VM. On the VM's own page, it also updates the URL. */
export function RenameDialog({ vm, onClose }: VmDialogProps) {
  const [name, setName] = useState(vm.name);
  const route = useParams();
  const navigate = useNavigate();
  async function rename() {
    const renamed = await unwrap(
      api.POST("/api/v1/vms/{vm}/rename", { params: vmParams(vm), body: { name } }),
    );
    if (route.vm) await navigate(paths.vm(renamed, route.tab), { replace: true });
  }
  return (
    <FormDialog
      title={`Rename ${vm.name}`}
      submitLabel="Rename"
      onSubmit={() => withRefreshPaused(rename)}
      onClose={onClose}
    >
      <TextField
        label="Name"
        name="/name"
        hint="The VM's id and MAC addresses stay the same."
        required
        value={name}
        onChange={setName}
      />
    </FormDialog>
  );
}

/** Replaces a VM's root disk by a new one from an image. */
export function RebuildDialog({ vm, onClose }: VmDialogProps) {
  const images = useList("/api/v1/images", { project: vm.project }, { all: true });
  const [image, setImage] = useState(vm.spec.image ?? "");
  const rebuild = () =>
    unwrap(api.POST("/api/v1/vms/{vm}/rebuild", { params: vmParams(vm), body: { image } }));
  return (
    <ConfirmDialog
      title={`Rebuild ${vm.name}`}
      confirmLabel="Rebuild"
      typed={vm.name}
      onConfirm={rebuild}
      onClose={onClose}
    >
      <p>
        The VM restarts with a new root disk, and keeps its data disks and addresses. If it fails
        its health check, it gets its previous root disk back. Otherwise that disk moves to the
        trash.
      </p>
      <SelectField
        label="Image"
        name="/image"
        options={images.items.map((it) => ({ value: it.id, label: it.name }))}
        value={image}
        onChange={setImage}
      />
    </ConfirmDialog>
  );
}

/** Copies a VM and opens the copy. */
export function CloneDialog({ vm, onClose }: VmDialogProps) {
  const [name, setName] = useState(`${vm.name}-copy`);
  const [start, setStart] = useState(false);
  const [network, setNetwork] = useState("");
  const navigate = useNavigate();
  const hasNetworkConfig = Boolean(vm.spec.cloud_init?.network_config);
  async function clone() {
    const body = {
      name,
      start: start ? "start" : "leave-stopped",
      network_config: hasNetworkConfig ? network : undefined,
    } as const;
    showWarnings(await unwrap(api.POST("/api/v1/vms/{vm}/clone", { params: vmParams(vm), body })));
    await navigate(paths.vm({ project: vm.project, name }));
  }
  return (
    <FormDialog title={`Clone ${vm.name}`} submitLabel="Clone" onSubmit={clone} onClose={onClose}>
      <TextField
        label="Name"
        name="/name"
        hint="The clone gets a copy of the disks and its own MAC addresses."
        required
        value={name}
        onChange={setName}
      />
      {hasNetworkConfig && (
        <TextArea
          label="cloud-init network configuration"
          name="/network_config"
          hint="Leave it empty for DHCP."
          value={network}
          onChange={setNetwork}
        />
      )}
      <CheckboxField label="Start the clone" value={start} onChange={setStart} />
    </FormDialog>
  );
}

/** Downloads a VM's disks. Closing the dialog cancels the download. */
export function ExportDialog({ vm, onClose }: VmDialogProps) {
  const newSignal = useAbortSignal();
  async function download() {
    const archive = await unwrap(
      api.POST("/api/v1/vms/{vm}/export", {
        params: vmParams(vm),
        parseAs: "blob",
        signal: newSignal(),
      }),
    );
    saveFile(`${vm.name}.tar.zst`, archive);
  }
  return (
    <FormDialog
      title={`Export the disks of ${vm.name}`}
      submitLabel="Download"
      onSubmit={download}
      onClose={onClose}
    >
      <p>
        The archive holds a point-in-time copy of each disk as qcow2. Keep this dialog open until it
        is saved.
      </p>
      <p>
        The browser buffers the whole archive. For more than a few GiB, or for an OVA, use the CLI:
      </p>
      <Command text={`novacron vm export ${vm.name} ${vm.name}.ova --project ${vm.project}`} />
    </FormDialog>
  );
}

/** Chooses a VM's CPU model and machine type again. */
export function RepinDialog({ vm, onClose }: VmDialogProps) {
  async function repin() {
    const { pin } = await unwrap(api.POST("/api/v1/vms/{vm}/repin", { params: vmParams(vm) }));
    if (pin) toast(`${vm.name} uses ${pin.cpu_model} and ${pin.machine} from its next start`);
  }
  return (
    <ConfirmDialog
      title={`Update the CPU and machine type of ${vm.name}`}
      confirmLabel="Update"
      danger={false}
      onConfirm={repin}
      onClose={onClose}
    >
      Both are chosen again to suit the current hosts, unless the VM's spec names them. The guest
      sees the new hardware at its next start.
    </ConfirmDialog>
  );
}

/** Deletes a VM. On the VM's own page, it then opens the list. */
export function DeleteDialog({ vm, onClose }: VmDialogProps) {
  const [keepDisks, setKeepDisks] = useState(false);
  const route = useParams();
  const navigate = useNavigate();
  async function remove() {
    const params = vmParams(vm, { keep_disks: keepDisks });
    const accepted = await unwrap(api.DELETE("/api/v1/vms/{vm}", { params }));
    showWarnings(accepted);
    void offerUndo({ ...vm, id: accepted.operation.id }, vm.state === "running");
    if (route.vm) await navigate(paths.vms(), { replace: true });
  }
  return (
    <ConfirmDialog
      title={`Delete ${vm.name}`}
      confirmLabel="Delete"
      typed={vm.name}
      onConfirm={() => withRefreshPaused(remove)}
      onClose={onClose}
    >
      <p>
        This deletes the VM from project {vm.project}
        {keepDisks ? "" : ", with its disks and snapshots"}. It can be brought back only while it is
        in the trash.
      </p>
      <CheckboxField
        label="Keep the disks as volumes"
        hint="Disks that were attached from volumes are always kept."
        value={keepDisks}
        onChange={setKeepDisks}
      />
    </ConfirmDialog>
  );
}
