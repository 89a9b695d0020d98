// Scheduling policies: the strategy and weights that rank hosts.

import { Plus, SlidersHorizontal } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useList } from "~/api";
import * as bounds from "~/api/bounds";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { UsedBy } from "~/pages/UsedBy";
import { Binding } from "~/pages/vm-form/binding";
import {
  Button,
  CheckboxField,
  ConfirmDialog,
  EmptyState,
  FormDialog,
  NumberField,
  SelectField,
  Table,
  TextField,
} from "~/ui";

type SchedulingPolicy = Schema<"SchedulingPolicyView">;

const PATH = "/api/v1/scheduling-policies/{scheduling-policy}";
const params = (it: SchedulingPolicy) => ({
  path: { "scheduling-policy": it.id },
  header: ifUnchanged(it),
});
const WEIGHTS = [
  ["fit", "free capacity"],
  ["load", "forecast load"],
  ["siblings", "separating similar VMs"],
  ["rules", "soft rules"],
  ["image", "image locality"],
] as const;

function SchedulingPolicyDialog({ old, onClose }: { old?: SchedulingPolicy; onClose: () => void }) {
  const { body, nameField, setSpec } = useDraft(old, {});
  const spec = new Binding(body.spec, "/spec", setSpec);
  const save = () =>
    old
      ? unwrap(api.PUT(PATH, { params: params(old), body }))
      : unwrap(api.POST("/api/v1/scheduling-policies", { body }));
  return (
    <FormDialog
      title={old ? `Edit policy ${old.name}` : "Create policy"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <SelectField
        label="Strategy"
        {...spec.field<string>("strategy", "balanced")}
        options={[
          { value: "balanced", label: "Balanced: keep room for large VMs" },
          { value: "pack", label: "Pack: fill as few hosts as possible" },
          { value: "spread", label: "Spread: prefer the emptiest host" },
        ]}
      />
      <CheckboxField
        label="Reserve N+1 capacity for HA VMs"
        hint="Only in the policy named default"
        disabled={body.name !== "default" && !body.spec.n_plus_one}
        {...spec.field("n_plus_one", false)}
      />
      {WEIGHTS.map(([key, subject]) => (
        <NumberField
          key={key}
          label={`Weight of ${subject}`}
          {...bounds.ScoreWeights.fit}
          placeholder="Default"
          {...spec.child("weights").number(key)}
        />
      ))}
    </FormDialog>
  );
}

/** Lists the custom scheduling policies. */
export function PoliciesTab() {
  const list = useList("/api/v1/scheduling-policies", {}, { all: true });
  const [editing, setEditing] = useState<{ old?: SchedulingPolicy }>();
  const [deleting, setDeleting] = useState<SchedulingPolicy>();
  const needs = ["write", "scheduling"] as const;
  return (
    <>
      <div className="spread">
        <p className="muted">The policy named “default” applies to every VM that names no other.</p>
        <Button variant="primary" icon={Plus} needs={needs} onClick={() => setEditing({})}>
          Create policy
        </Button>
      </div>
      <Table
        fill
        label="Scheduling policies"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name },
          { header: "Strategy", width: 120, cell: (it) => it.spec.strategy },
          {
            header: "N+1",
            width: 90,
            secondary: true,
            cell: (it) => (it.spec.n_plus_one ? "on" : "off"),
          },
          {
            header: "Weights",
            secondary: true,
            cell: (it) => WEIGHTS.map(([key]) => `${key} ${it.spec.weights?.[key]}`).join(", "),
          },
        ]}
        actions={(old) => [
          { label: "Edit", needs, onSelect: () => setEditing({ old }) },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "scheduling"],
            onSelect: () => setDeleting(old),
          },
        ]}
        empty={
          <EmptyState icon={SlidersHorizontal} title="No custom policies">
            The policies balanced, pack and spread are built in. VMs use balanced by default.
          </EmptyState>
        }
      />
      {editing && <SchedulingPolicyDialog {...editing} onClose={() => setEditing(undefined)} />}
      {deleting && (
        <ConfirmDialog
          title={`Delete policy ${deleting.name}`}
          confirmLabel="Delete policy"
          onConfirm={() => unwrap(api.DELETE(PATH, { params: params(deleting) }))}
          onClose={() => setDeleting(undefined)}
        >
          No VM moves. If a built-in policy has the same name, it applies again.
          <UsedBy kind="scheduling-policy" id={deleting.id} />
        </ConfirmDialog>
      )}
    </>
  );
}
