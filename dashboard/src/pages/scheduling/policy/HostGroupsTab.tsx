// Host groups: overcommit, prices and power draw.

import { Plus, Server } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useList } from "~/api";
import * as bounds from "~/api/bounds";
import { formatBytes } from "~/lib/format";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { Binding } from "~/pages/vm-form/binding";
import {
  Button,
  ConfirmDialog,
  EmptyState,
  FormDialog,
  LabelsField,
  NumberField,
  Table,
  TextField,
} from "~/ui";

type HostGroup = Schema<"HostGroupView">;

const PATH = "/api/v1/host-groups/{host-group}";
const params = (it: HostGroup) => ({ path: { "host-group": it.id }, header: ifUnchanged(it) });
const PRICES = [
  ["vcpu_hour", "vCPU"],
  ["memory_gib_hour", "GiB of memory"],
  ["disk_gib_hour", "GiB of disk"],
  ["device_hour", "device"],
] as const;

function HostGroupDialog({ old, onClose }: { old?: HostGroup; onClose: () => void }) {
  const { body, nameField, setSpec } = useDraft(old, {});
  const spec = new Binding(body.spec, "/spec", setSpec);
  const save = () =>
    old
      ? unwrap(api.PUT(PATH, { params: params(old), body }))
      : unwrap(api.POST("/api/v1/host-groups", { body }));
  return (
    <FormDialog
      title={old ? `Edit host group ${old.name}` : "Create host group"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <LabelsField
        label="Host labels"
        hint="Pairs of key=value; leave empty to select all hosts"
        {...spec.field("selector", {})}
      />
      <NumberField
        label="CPU overcommit (%)"
        {...bounds.HostGroupSpec.cpu_overcommit_percent}
        hint="400 allows 4 vCPUs per hardware thread; defaults to the agent's setting"
        {...spec.number("cpu_overcommit_percent")}
      />
      <NumberField
        label="Memory overcommit (%)"
        {...bounds.HostGroupSpec.memory_overcommit_percent}
        placeholder="100"
        hint="Above 100, a host can run out of memory and kill VMs"
        {...spec.number("memory_overcommit_percent")}
      />
      <details>
        <summary>Prices and power</summary>
        <div className="stack">
          {PRICES.map(([key, unit]) => (
            <TextField
              key={key}
              label={`Hourly price per ${unit}`}
              inputMode="decimal"
              {...spec.child("prices").text(key)}
            />
          ))}
          <NumberField
            label="Idle power (W)"
            min={0}
            required={Boolean(body.spec.power)}
            {...spec.child("power").number("idle_watts")}
          />
          <NumberField
            label="Maximum power (W)"
            min={0}
            required={Boolean(body.spec.power)}
            {...spec.child("power").number("max_watts")}
          />
        </div>
      </details>
    </FormDialog>
  );
}

/** Lists the host groups with their allocation. */
export function HostGroupsTab() {
  const list = useList("/api/v1/host-groups", {}, { all: true });
  const [editing, setEditing] = useState<{ old?: HostGroup }>();
  const [deleting, setDeleting] = useState<HostGroup>();
  const needs = ["write", "scheduling"] as const;
  return (
    <>
      <div className="spread">
        <p className="muted">A host belongs to the matching group with the most labels.</p>
        <Button variant="primary" icon={Plus} needs={needs} onClick={() => setEditing({})}>
          Create host group
        </Button>
      </div>
      <Table
        fill
        label="Host groups"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name },
          {
            header: "Host labels",
            secondary: true,
            cell: (it) =>
              Object.entries(it.spec.selector ?? {})
                .map((pair) => pair.join("="))
                .join(", ") || "any",
          },
          { header: "Hosts", width: 90, align: "end", cell: (it) => it.hosts },
          {
            header: "vCPUs",
            secondary: true,
            cell: (it) => `${it.allocated.cpus} of ${it.capacity.cpus}`,
          },
          {
            header: "Memory",
            secondary: true,
            cell: (it) =>
              `${formatBytes(it.allocated.memory)} of ${formatBytes(it.capacity.memory)}`,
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
          <EmptyState icon={Server} title="No host groups">
            A group sets overcommit, prices and power draw for the hosts with certain labels.
          </EmptyState>
        }
      />
      {editing && <HostGroupDialog {...editing} onClose={() => setEditing(undefined)} />}
      {deleting && (
        <ConfirmDialog
          title={`Delete host group ${deleting.name}`}
          confirmLabel="Delete host group"
          onConfirm={() => unwrap(api.DELETE(PATH, { params: params(deleting) }))}
          onClose={() => setDeleting(undefined)}
        >
          Its hosts join the next matching group, or use the overcommit of their agents.
        </ConfirmDialog>
      )}
    </>
  );
}
