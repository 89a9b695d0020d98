// Shows and edits the taints of a host.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { ifUnchanged } from "~/pages/alerts/draft";
import { DeviceList } from "~/pages/vm-form/DeviceFields";
import { CheckboxField, FormDialog, Notice, TextField } from "~/ui";
import type { HostDialogProps } from "./dialogs";
import "~/pages/vm-form/vm-form.css";

const PATH = "/api/v1/hosts/{host}";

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
  const [taints, setTaints] = useState(host.spec.taints ?? []);
  async function save() {
    // The ETag changes with the host's status, so it may be outdated by now.
    const path = { host: host.id };
    const latest = await unwrap(api.GET(PATH, { params: { path } }));
    const body = { name: latest.name, spec: { ...latest.spec, taints } };
    return unwrap(api.PUT(PATH, { params: { path, header: ifUnchanged(latest) }, body }));
  }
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
