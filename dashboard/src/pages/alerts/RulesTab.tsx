// Built-in and custom alert rules.

import { Plus } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useAction, useList } from "~/api";
import { MinutesField } from "~/pages/metrics/fields";
import { Button, ConfirmDialog, FormDialog, SelectField, StateBadge, Table, TextField } from "~/ui";
import { ConditionFields } from "./ConditionFields";
import { ifUnchanged, useDraft } from "./draft";

type Rule = Schema<"AlertRuleView">;

const PATH = "/api/v1/alert-rules/{alert-rule}";
const target = (rule: Rule) => ({ path: { "alert-rule": rule.name }, header: ifUnchanged(rule) });
const update = (rule: Rule, spec: Rule["spec"]) =>
  unwrap(
    api.PUT(PATH, { params: target(rule), body: { name: rule.name, labels: rule.labels, spec } }),
  );

function RuleDialog({ rule, onClose }: { rule?: Rule; onClose: () => void }) {
  const { body, nameField, bind } = useDraft(rule, {
    summary: "",
    for_ms: 300_000,
    condition: { type: "threshold", query: { metric: "" } },
  });
  const save = () =>
    rule ? update(rule, body.spec) : unwrap(api.POST("/api/v1/alert-rules", { body }));
  return (
    <FormDialog
      wide
      title={rule ? `Rule ${rule.name}` : "Create rule"}
      submitLabel="Save"
      needs={["write", "alerts"]}
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <TextField
        label="Summary"
        required
        hint="Describes the problem in notifications"
        {...bind("summary")}
      />
      <ConditionFields {...bind("condition")} />
      <div className="grid-2">
        <MinutesField label="Fire after" required {...bind("for_ms")} />
        <SelectField
          label="Severity"
          options={["info", "warning", "critical"]}
          {...bind("severity")}
          value={body.spec.severity ?? "warning"}
        />
      </div>
    </FormDialog>
  );
}

/** Lists the rules. */
export function RulesTab() {
  const list = useList("/api/v1/alert-rules", {}, { all: true });
  const [editing, setEditing] = useState<{ rule?: Rule }>();
  const [deleting, setDeleting] = useState<Rule>();
  const toggle = useAction((rule: Rule) =>
    update(rule, { ...rule.spec, disabled: !rule.spec.disabled }),
  );
  const rows = [...list.items].sort((a, b) => a.name.localeCompare(b.name));
  return (
    <>
      <div className="spread">
        <p className="muted">A rule raises an alert while its condition holds.</p>
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "alerts"]}
          onClick={() => setEditing({})}
        >
          Create rule
        </Button>
      </div>
      <Table
        fill
        label="Alert rules"
        list={list}
        rows={rows}
        rowKey={(it) => it.name}
        columns={[
          { header: "Name", width: 200, cell: (it) => it.name },
          {
            header: "Summary",
            secondary: true,
            cell: ({ spec }) => <span title={spec.summary}>{spec.summary}</span>,
          },
          { header: "Severity", width: 100, secondary: true, cell: (it) => it.spec.severity },
          {
            header: "Origin",
            width: 100,
            secondary: true,
            cell: (it) => (it.built_in ? "Built-in" : "Custom"),
          },
          {
            header: "State",
            width: 110,
            cell: (it) => <StateBadge state={it.spec.disabled ? "disabled" : "enabled"} />,
          },
        ]}
        actions={(rule) => [
          { label: "Show or edit", onSelect: () => setEditing({ rule }) },
          {
            label: rule.spec.disabled ? "Enable" : "Disable",
            needs: ["write", "alerts"],
            onSelect: () => toggle.mutate(rule),
          },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "alerts"],
            disabledReason: rule.built_in && "A built-in rule can only be disabled",
            onSelect: () => setDeleting(rule),
          },
        ]}
      />
      {editing && <RuleDialog {...editing} onClose={() => setEditing(undefined)} />}
      {deleting && (
        <ConfirmDialog
          title={`Delete rule ${deleting.name}`}
          confirmLabel="Delete rule"
          onConfirm={() => unwrap(api.DELETE(PATH, { params: target(deleting) }))}
          onClose={() => setDeleting(undefined)}
        >
          If this rule replaced a built-in rule, the built-in rule applies again.
        </ConfirmDialog>
      )}
    </>
  );
}
