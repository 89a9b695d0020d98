// Dialogs that stop, restart or reset a VM.

import { useState } from "react";
import { api, unwrap } from "~/api";
import { sentenceCase } from "~/lib/format";
import { CheckboxField, ConfirmDialog, FormDialog, NumberField } from "~/ui";
import { showWarnings, type VmDialogProps, vmParams } from "../vm";

function ShutdownDialog({ vm, onClose, verb }: VmDialogProps & { verb: "stop" | "restart" }) {
  const [force, setForce] = useState(false);
  const [seconds, setSeconds] = useState(Number.NaN);
  const label = sentenceCase(verb);
  const submit = () =>
    unwrap(
      api.POST(`/api/v1/vms/{vm}/${verb}`, {
        params: vmParams(vm),
        body: force ? { mode: "force" } : { mode: "graceful", within_ms: seconds * 1000 || null },
      }),
    ).then(showWarnings);
  return (
    <FormDialog
      title={`${label} ${vm.name}`}
      submitLabel={label}
      danger={force}
      onSubmit={submit}
      onClose={onClose}
    >
      <NumberField
        label="Shutdown timeout in seconds"
        name="/within_ms"
        hint="The guest is asked to shut down, and is powered off after this time."
        placeholder={vm.spec.stop_timeout ?? "The VM's default"}
        min={1}
        disabled={force}
        value={seconds}
        onChange={setSeconds}
      />
      <CheckboxField
        label="Power off at once"
        hint="The guest loses data that it has not written to disk."
        value={force}
        onChange={setForce}
      />
    </FormDialog>
  );
}

/** Shuts a VM down or powers it off. */
export const StopDialog = (props: VmDialogProps) => <ShutdownDialog verb="stop" {...props} />;

/** Stops a VM and starts it again. */
export const RestartDialog = (props: VmDialogProps) => <ShutdownDialog verb="restart" {...props} />;

/** Resets a VM without a shutdown. */
export function ResetDialog({ vm, onClose }: VmDialogProps) {
  const reset = () => unwrap(api.POST("/api/v1/vms/{vm}/reset", { params: vmParams(vm) }));
  return (
    <ConfirmDialog
      title={`Reset ${vm.name}`}
      confirmLabel="Reset"
      onConfirm={reset}
      onClose={onClose}
    >
      The guest reboots without shutting down, and loses data that it has not written to disk.
    </ConfirmDialog>
  );
}
