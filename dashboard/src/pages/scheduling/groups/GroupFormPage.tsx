// Creates or edits an instance group.

import { useState } from "react";
import { useNavigate } from "react-router";
import { api, unwrap, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { Form, Loaded, Notice, Page, ProjectField, SelectField, TextField } from "~/ui";
import { ifUnchanged } from "../../access/shared";
import { Binding } from "../../vm-form/binding";
import { useImages } from "../../vm-form/DeviceFields";
import { SpecFields } from "../../vm-form/SpecFields";
import { ReplacementFields, SizeFields } from "./GroupFields";
import { CRUMBS, disksText, type Group, type GroupSpec, paramsOf, useGroup } from "./group";

const NEW_SPEC: GroupSpec = {
  size: 2,
  spread: { topology: "host" },
  template: { cpus: 1, memory: 2 ** 30 },
};

const isSame = (a: unknown, b: unknown) => JSON.stringify(a) === JSON.stringify(b);

function GroupForm({ group }: { group?: Group }) {
  const navigate = useNavigate();
  const { current } = useProject();
  const [original] = useState(group);
  const [project, setProject] = useState(group?.project ?? current);
  const [name, setName] = useState(group?.name ?? "");
  const [draft, setDraft] = useState<GroupSpec>(group?.spec ?? NEW_SPEC);
  const spec = new Binding(draft, "/spec", setDraft);
  const template = spec.child("template");
  const images = useImages(project);
  const replaces =
    group && !isSame([draft.template, draft.spread], [group.spec.template, group.spec.spread]);

  function changeProject(next: string) {
    setProject(next);
    // An image belongs to one project.
    template.update({ image: undefined, cdroms: draft.template.cdroms?.map(() => ({})) });
  }

  async function save() {
    const body = { name, labels: group?.labels, spec: draft };
    if (group && original) {
      // Scaling also changes the ETag, but only another edit is a conflict.
      const headers = ifUnchanged(isSame(group.spec, original.spec) ? group : original);
      const params = paramsOf(group);
      await unwrap(api.PUT("/api/v1/instance-groups/{instance-group}", { params, headers, body }));
    } else {
      await unwrap(api.POST("/api/v1/instance-groups", { params: { query: { project } }, body }));
    }
    navigate(paths.group({ project, name }));
  }

  return (
    <Form
      submitLabel={group ? "Save" : "Create group"}
      needs={["write", "vms", project]}
      onSubmit={save}
      onCancel={() => navigate(group ? paths.group(group) : paths.groups())}
    >
      <div className="split">
        <SpecFields spec={template} project={project}>
          <div className="vm-form-fields">
            {!group && (
              <TextField label="Name" name="/name" required value={name} onChange={setName} />
            )}
            {!group && <ProjectField value={project} onChange={changeProject} />}
            <SelectField
              label="Image"
              required
              {...template.text("image")}
              options={images.options}
            />
          </div>
        </SpecFields>
        <div className="stack">
          <SizeFields spec={spec} />
          <ReplacementFields spec={spec} />
        </div>
      </div>
      {replaces && (
        <Notice tone="warn" title="Saving starts a rolling update">
          The instances are replaced, and their disks are {disksText(draft)}.
        </Notice>
      )}
    </Form>
  );
}

/** Edits the group that the URL names, or else creates one. */
export default function GroupFormPage() {
  const { name, query } = useGroup();
  return (
    <Page title={name ? `Edit ${name}` : "Create instance group"} crumbs={CRUMBS}>
      {name ? (
        <Loaded query={query}>{(it) => <GroupForm key={it.id} group={it} />}</Loaded>
      ) : (
        <GroupForm />
      )}
    </Page>
  );
}
