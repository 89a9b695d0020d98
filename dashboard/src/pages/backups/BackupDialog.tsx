// Starts a backup of a VM or a volume.

import { useState } from "react";
import { ANY_SITE, api, type Schema, unwrap, useList, usePermissions } from "~/api";
import { CheckboxField, FormDialog, SelectField, TextField } from "~/ui";

type Target = Pick<Schema<"VmView">, "id" | "name" | "project">;
type Props = ({ vm: Target } | { volume: Target }) & { onClose: () => void };

/** Users who may not list repositories type the name of one. */
export function BackupDialog({ onClose, ...of }: Props) {
  const { id, name, project } = "vm" in of ? of.vm : of.volume;
  const enabled = usePermissions().can("read", "repositories", "vm" in of ? ANY_SITE : null);
  const repositories = useList("/api/v1/repositories", {}, { enabled, all: true });
  const [repository, setRepository] = useState("");
  const [full, setFull] = useState(false);
  const [protect, setProtect] = useState(false);
  const params = { path: { vm: id, volume: id }, query: { project } };
  const path = "vm" in of ? "/api/v1/vms/{vm}/backups" : "/api/v1/volumes/{volume}/backups";
  const body = { repository: repository || null, full, protected: protect };
  const field = {
    label: "Repository",
    name: "/repository",
    value: repository,
    onChange: setRepository,
  };
  const options = [{ value: "", label: "Default" }, ...repositories.items.map((it) => it.name)];
  return (
    <FormDialog
      title={`Back up ${name}`}
      submitLabel="Back up"
      onSubmit={() => unwrap(api.POST(path, { params, body }))}
      onClose={onClose}
    >
      {enabled ? (
        <SelectField options={options} {...field} />
      ) : (
        <TextField placeholder="Default" {...field} />
      )}
      <CheckboxField
        label="Protect from retention and deletion"
        value={protect}
        onChange={setProtect}
      />
      <CheckboxField
        label="Read the whole disks"
        hint="Slower. Only new data is stored."
        value={full}
        onChange={setFull}
      />
    </FormDialog>
  );
}
