// Migration of a VM to a peer, and copies of images.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { sentenceCase } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import { showWarnings, type Vm, type VmDialogProps, vmParams } from "~/pages/vm/vm";
import { Button, CheckboxField, ConfirmDialog, FormDialog, Notice, SelectField, toast } from "~/ui";
import { MappingFields, PeerField } from "./shared";

/** Migrates a VM to a peer, live if it is running. */
export function PeerMigrationDialog({ vm, onClose }: VmDialogProps) {
  const [peer, setPeer] = useState("");
  const [mappings, setMappings] = useState<Schema<"VmMappings">>({});
  const [throttle, setThrottle] = useState(false);
  const body = { to_cluster: peer, mappings, auto_converge: throttle };
  const submit = () =>
    unwrap(api.POST("/api/v1/vms/{vm}/migrate", { params: vmParams(vm), body })).then(
      (result) => "operation" in result && showWarnings(result),
    );
  return (
    <FormDialog
      title={`Move ${vm.name} to a peer`}
      submitLabel="Move"
      onSubmit={submit}
      onClose={onClose}
    >
      <p>The VM keeps its id, MAC addresses and data, and then belongs to the peer.</p>
      <PeerField name="/to_cluster" project={vm.project} value={peer} onChange={setPeer} />
      <MappingFields at="/mappings" value={mappings} onChange={setMappings} />
      <CheckboxField
        label="Throttle the guest if it dirties memory too fast"
        value={throttle}
        onChange={setThrottle}
      />
    </FormDialog>
  );
}

function ResolveDialog({ vm, onClose }: VmDialogProps) {
  const [owner, setOwner] = useState<Schema<"MigrationOwner">>("peer");
  const request = { params: vmParams(vm), body: { owner } };
  return (
    <ConfirmDialog
      title={`Resolve the migration of ${vm.name}`}
      confirmLabel="Resolve"
      typed={vm.name}
      onConfirm={() => unwrap(api.POST("/api/v1/vms/{vm}/migration/resolve", request))}
      onClose={onClose}
    >
      <p>
        Do this only if the other cluster or one of the two hosts is lost. Check first whether the
        other cluster runs the VM: a wrong choice leaves two running copies, or none.
      </p>
      <SelectField
        label="Owner"
        value={owner}
        onChange={setOwner}
        options={[
          { value: "peer", label: "The other cluster" },
          { value: "here", label: "This cluster" },
        ]}
      />
    </ConfirmDialog>
  );
}

/** Shows a VM's migration to or from a peer, if there is one. */
export function PeerMigrationNotice({ vm }: { vm: Vm }) {
  const { dialog, open, close } = useDialog();
  if (!vm.cluster_migration) return null;
  const { cluster, phase, problem } = vm.cluster_migration;
  const isIncoming = phase === "receiving" || phase === "received";
  const isHostLost = phase !== "preparing" && vm.observed.kind === "unknown";
  const resolve = (isIncoming || phase === "handed-over" || isHostLost) && (
    <Button
      small
      needs={["write", "vms", vm.project]}
      onClick={() => open(<ResolveDialog vm={vm} onClose={close} />)}
    >
      Resolve
    </Button>
  );
  return (
    <>
      <Notice
        tone={problem ? "warn" : "info"}
        title={`Migrating ${isIncoming ? "from" : "to"} cluster ${cluster}: ${phase}`}
        action={resolve}
      >
        {problem && sentenceCase(problem)}
      </Notice>
      {dialog}
    </>
  );
}

/** Copies an image to a peer. */
export function ImageCopyDialog({
  image,
  onClose,
}: {
  image: Schema<"ImageView">;
  onClose: () => void;
}) {
  const [peer, setPeer] = useState("");
  async function submit() {
    const { name } = await unwrap(
      api.POST("/api/v1/images/{image}/replicate", {
        params: { path: { image: image.id }, query: { project: image.project } },
        body: { to_cluster: peer },
      }),
    );
    toast(`Cluster ${peer} has the image as ${name}`);
  }
  return (
    <FormDialog
      title={`Copy ${image.name} to a peer`}
      submitLabel="Copy"
      onSubmit={submit}
      onClose={onClose}
    >
      <PeerField name="/to_cluster" project={image.project} value={peer} onChange={setPeer} />
    </FormDialog>
  );
}
