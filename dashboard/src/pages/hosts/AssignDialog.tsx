// Edits the labels and projects of a host.

import { useState } from "react";
import { ApiError, type Schema } from "~/api";
import { FormDialog, Labels, LabelsField, ListField } from "~/ui";
import type { HostDialogProps } from "./dialogs";
import { editSpec } from "./editSpec";

const assignmentOf = ({ labels, projects }: Schema<"HostSpec">) =>
  JSON.stringify([labels, projects]);

/** Replaces the host's labels, other than `site`, and the projects that it is reserved for. */
export function AssignDialog({ host, onClose }: HostDialogProps) {
  const [original] = useState(assignmentOf(host.spec));
  const { site: _, ...assigned } = host.labels ?? {};
  const [labels, setLabels] = useState(assigned);
  const [projects, setProjects] = useState(host.spec.projects ?? []);
  const save = () =>
    editSpec(host.id, (spec) => {
      if (assignmentOf(spec) !== original)
        throw new ApiError(409, { detail: "the host has changed; open this dialog again" });
      return { ...spec, labels, projects };
    });
  return (
    <FormDialog
      title={`Labels and projects of ${host.name}`}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <p>They decide which VMs, pools and networks the host gets. Existing VMs keep running.</p>
      <LabelsField name="/spec/labels" value={labels} onChange={setLabels} />
      {host.reported_labels && (
        <div>
          Proposed by its agent: <Labels labels={host.reported_labels} />
        </div>
      )}
      <ListField
        label="Projects"
        name="/spec/projects"
        hint="Separated by commas; empty for all"
        value={projects}
        onChange={setProjects}
      />
    </FormDialog>
  );
}
