// The form that creates or edits a blueprint. It shows the effect before it saves.

import { useState } from "react";
import { api, type Schema, unwrap, useAction } from "~/api";
import { plural } from "~/lib/format";
import { useDraft } from "~/pages/alerts/draft";
import { Binding } from "~/pages/vm-form/binding";
import {
  Button,
  FormDialog,
  LabelsField,
  ListField,
  Notice,
  NumberField,
  ProjectField,
  SelectField,
  TextArea,
  TextField,
} from "~/ui";
import { BLUEPRINT_PATH, type Blueprint, paramsOf } from "./blueprint";
import { type Variables, VariablesField } from "./VariablesField";

type Spec = Schema<"BlueprintSpec">;
type TextMap = Record<string, string>;

const REDACTED = "<redacted>";
const SITES_SHOWN = 20;
const EXAMPLE = `kind: vm
name: {{ site.name }}-till
spec:
  image: {{ vars.image }}
  memory: 2GiB
`;
const EFFECTS: Record<Schema<"DiffAction">, string> = {
  create: "is created",
  update: "is updated",
  restart: "restarts",
  rebuild: "gets a new root disk",
  orphan: "is no longer managed",
};

function Effect({ sites }: Schema<"BlueprintDiff">) {
  const changed = sites.filter((it) => it.error || it.changes.length > 0);
  const failed = changed.filter((it) => it.error);
  const describe = ({ resource, action, fields }: Schema<"ResourceDiff">) =>
    [resource.kind, resource.name, EFFECTS[action], ...fields.map((it) => `(${it.field})`)].join(
      " ",
    );
  return (
    <Notice
      tone={failed.length > 0 ? "danger" : "info"}
      title={`This changes ${changed.length} of ${plural(sites.length, "site")}`}
    >
      <ul>
        {[...failed, ...changed.filter((it) => !it.error)].slice(0, SITES_SHOWN).map((it) => (
          <li key={it.site}>
            {it.site}: {it.error ?? it.changes.map(describe).join("; ")}
          </li>
        ))}
      </ul>
    </Notice>
  );
}

/** Edits `old`, or creates a blueprint. */
export function BlueprintDialog({ old, onClose }: { old?: Blueprint; onClose: () => void }) {
  const draft = useDraft<Spec>(old, { files: { "vms.yaml.j2": EXAMPLE } });
  const { body } = draft;
  const spec = new Binding(body.spec, "/spec", draft.setSpec);
  const rollout = spec.child("rollout");
  const files = spec.field<TextMap>("files", {});
  const [waves, setWaves] = useState((old?.spec.rollout?.waves ?? [5, 25, 50, 100]).map(String));
  const [preview, setPreview] = useState<{ spec: Spec; diff: Schema<"BlueprintDiff"> }>();
  const diff = preview?.spec === body.spec ? preview.diff : undefined;
  async function submit() {
    if (!diff) {
      const request = { name: body.name, spec: body.spec };
      setPreview({
        spec: body.spec,
        diff: await unwrap(api.POST("/api/v1/blueprint-diffs", { body: request })),
      });
      return;
    }
    // A rollout changes the ETag all the time, so the request cannot depend on it.
    await (old
      ? unwrap(api.PUT(BLUEPRINT_PATH, { params: paramsOf(old), body }))
      : unwrap(api.POST("/api/v1/blueprints", { body })));
    onClose();
  }
  const reveal = useAction(async (blueprint: Blueprint) => {
    const params = paramsOf(blueprint);
    files.onChange(
      (await unwrap(api.GET("/api/v1/blueprints/{blueprint}/files", { params }))).files,
    );
  });
  function changeWaves(words: string[]) {
    setWaves(words);
    rollout.update({ waves: words.map(Number) });
  }
  return (
    <FormDialog
      wide
      keepOpen
      title={old ? `Edit blueprint ${old.name}` : "Create blueprint"}
      submitLabel={diff ? "Roll out" : "Preview"}
      onSubmit={submit}
      onClose={onClose}
    >
      {old?.spec.commit && (
        <Notice tone="warn" title="The blueprint comes from Git">
          Its source will undo this edit.
        </Notice>
      )}
      <TextField {...draft.nameField} />
      <TextField label="Description" {...spec.text("description")} />
      {!old && <ProjectField {...spec.field<string>("project", "default")} />}
      <LabelsField
        label="Site selector"
        hint="Empty selects every site"
        {...spec.field<TextMap>("selector", {})}
      />
      <VariablesField
        hint="Templates read them as vars.NAME"
        {...spec.field<Variables>("variables", {})}
      />
      {old && Object.values(files.value).includes(REDACTED) ? (
        <div>
          <Button needs={["reveal", "blueprints"]} onClick={() => reveal.mutate(old)}>
            Edit templates
          </Button>
        </div>
      ) : (
        Object.entries(files.value).map(([file, text]) => (
          <TextArea
            key={file}
            label={file}
            rows={12}
            value={text}
            onChange={(next) => files.onChange({ ...files.value, [file]: next })}
          />
        ))
      )}
      <ListField
        label="Waves (percent)"
        name="/spec/rollout/waves"
        hint="Cumulative shares of the sites"
        value={waves}
        onChange={changeWaves}
      />
      <LabelsField
        label="Canary sites"
        hint="Sites with these labels form the first wave"
        {...rollout.field<TextMap>("canary", {})}
      />
      <NumberField
        label="Observation (seconds)"
        placeholder="60"
        min={0}
        {...rollout.number("observe_s")}
      />
      <NumberField
        label="Tolerated failures"
        placeholder="0"
        hint="After the first wave"
        min={0}
        {...rollout.number("failures_max")}
      />
      <SelectField
        label="Changes by hand"
        options={[
          { value: "report", label: "Report them" },
          { value: "correct", label: "Undo them" },
        ]}
        {...spec.field<Schema<"DriftPolicy">>("drift", "report")}
      />
      <TextField label="Acts as user" placeholder="You" {...spec.text("user")} />
      {diff && <Effect {...diff} />}
    </FormDialog>
  );
}
