// Shows and edits the taints of a host.

import { useState } from "react";
import { ApiError, type Schema } from "~/api";
import { DeviceList } from "~/pages/vm-form/DeviceFields";
import { CheckboxField, FormDialog, Notice, TextField } from "~/ui";
import type { HostDialogProps } from "./dialogs";
import { editSpec } from "./editSpec";
import "~/pages/vm-form/vm-form.css";

const describe = ({ key, value, soft }: Schema<"Taint">) =>
  `${key}${value ? `=${value}` : ""}${soft ? " (soft)" : ""}`;

/** Lists the host's taints, if it has any. */
export function TaintNotice({ host }: { host: Schema<"HostView"> }) {
  if (!host.spec.taints?.length) return null;
  return (
    <Notice tone="info" title="This host is meant for VMs that tolerate its taints">
      {host.spec.taints.map(describe).join(", ")}
    </Notice>
  );
}

/** Replaces the host's taints. */
export function TaintsDialog({ host, onClose }: HostDialogProps) {
  const [original] = useState(host.spec.taints ?? []);
  const [taints, setTaints] = useState(original);
  const save = () =>
    editSpec(host.id, (spec) => {
      if (JSON.stringify(spec.taints ?? []) !== JSON.stringify(original))
        throw new ApiError(409, { detail: "the taints have changed; open this dialog again" });
      return { ...spec, taints };
    });
  return (
    <FormDialog
      title={`Taints of ${host.name}`}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <p>The host gets only VMs that tolerate its taints. Existing VMs keep running.</p>
      <DeviceList<Schema<"Taint">>
        noun="taint"
        name="/spec/taints"
        initial={{ key: "" }}
        value={taints}
        onChange={setTaints}
      >
        {(taint) => (
          <>
            <TextField label="Key" required {...taint.text("key")} />
            <TextField label="Value" hint="Optional" {...taint.text("value")} />
            <CheckboxField
              label="Soft"
              hint="Other VMs avoid the host, but may use it"
              {...taint.field("soft", false)}
            />
          </>
        )}
      </DeviceList>
    </FormDialog>
  );
}
