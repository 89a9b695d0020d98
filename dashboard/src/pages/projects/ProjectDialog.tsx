// Creates or edits a project with its quota.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { CheckboxField, FormDialog, LabelsField, NumberField, TextField } from "~/ui";
import { ifUnchanged } from "../access/shared";
import { QUOTAS } from "./quotas";

/** Edits `project`, or creates one. */
export function ProjectDialog({
  project,
  onClose,
}: {
  project?: Schema<"ProjectView">;
  onClose: () => void;
}) {
  const [name, setName] = useState(project?.name ?? "");
  const [labels, setLabels] = useState(project?.labels ?? {});
  const [spec, setSpec] = useState(project?.spec ?? {});
  const body = { name, labels, spec };
  const submit = () =>
    project
      ? unwrap(
          api.PUT("/api/v1/projects/{project}", {
            params: { path: { project: name } },
            headers: ifUnchanged(project),
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/projects", { body }));
  return (
    <FormDialog
      wide
      title={project ? `Edit project ${name}` : "Create project"}
      submitLabel={project ? "Save" : "Create"}
      onSubmit={submit}
      onClose={onClose}
    >
      {!project && <TextField label="Name" name="/name" required value={name} onChange={setName} />}
      <TextField
        label="Description"
        name="/spec/description"
        value={spec.description ?? ""}
        onChange={(description) => setSpec({ ...spec, description })}
      />
      <div className="grid-2">
        {QUOTAS.map(({ key, label, Input }) => (
          <Input
            key={key}
            label={`${label} (quota)`}
            name={`/spec/quota/${key}`}
            min={0}
            placeholder="No limit"
            value={spec.quota?.[key]}
            onChange={(limit) => setSpec({ ...spec, quota: { ...spec.quota, [key]: limit } })}
          />
        ))}
      </div>
      <NumberField
        label="API requests per second"
        name="/spec/requests_per_second"
        hint="For each member. Leave empty for the member's configured limit."
        value={spec.requests_per_second}
        onChange={(limit) => setSpec({ ...spec, requests_per_second: limit })}
      />
      <CheckboxField
        label="Encrypt the files of its VMs"
        name="/spec/encrypt"
        value={spec.encrypt ?? false}
        onChange={(encrypt) => setSpec({ ...spec, encrypt })}
      />
      <LabelsField value={labels} onChange={setLabels} />
    </FormDialog>
  );
}
