// The list of deleted and replaced data that can be brought back.

import { Trash2 } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useApi, useList, useProject } from "~/api";
import { formatBytes, formatDateTime, MISSING } from "~/lib/format";
import {
  Button,
  CheckboxField,
  EmptyState,
  FormDialog,
  NumberField,
  Page,
  SelectField,
  Table,
  TextField,
  Time,
} from "~/ui";
import { useDialog } from "../access/shared";
import { type Entry, entryParams, restoreEntry } from "./restore";

const DAY_MS = 86_400_000;

const KINDS: Record<Entry["kind"], string> = {
  vm: "Deleted VM",
  volume: "Deleted volume",
  backup: "Deleted backup",
  "replaced-disks": "Disks before a restore",
  replica: "Dropped replica",
  "old-copy": "Copy on a former host",
};

function expiry({ state, expires_at }: Entry) {
  if (state !== "stored") return state === "deleting" ? "Waiting for its host" : "Being purged";
  return expires_at ? formatDateTime(expires_at) : "Never";
}

/** Lists the trash, with the space that it takes. */
export default function TrashPage() {
  const { scope, selected, current } = useProject();
  const { dialog, open, close, removal } = useDialog();
  const list = useList("/api/v1/trash", scope, { all: true });
  const settings = useApi("/api/v1/trash-settings", { query: { project: current } }).data;
  const total = formatBytes(list.items.reduce((sum, it) => sum + it.size, 0));
  return (
    <Page
      title="Trash"
      description={`Deleted and replaced data takes ${total}. A pool that runs short of space purges it early, except what never expires.`}
      actions={
        settings && (
          <Button
            needs={["write", "pools"]}
            onClick={() => open(<RetentionDialog settings={settings} onClose={close} />)}
          >
            Retention
          </Button>
        )
      }
    >
      <Table
        fill
        label="Trash"
        list={list}
        rows={list.items}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
          { header: "Kind", cell: (it) => KINDS[it.kind], sortBy: (it) => it.kind },
          !selected && { header: "Project", secondary: true, cell: (it) => it.project },
          {
            header: "Size",
            width: 100,
            align: "end",
            cell: (it) => formatBytes(it.size),
            sortBy: (it) => it.size,
          },
          {
            header: "Location",
            secondary: true,
            cell: (it) => [it.host?.name, ...it.pools].filter(Boolean).join(", ") || MISSING,
          },
          {
            header: "Since",
            secondary: true,
            cell: (it) => <Time at={it.since} />,
            sortBy: (it) => it.since,
          },
          { header: "Expires", secondary: true, cell: expiry },
        ]}
        actions={(entry) => [
          entry.state !== "purging" && {
            label: "Restore",
            needs: ["write", "trash", entry.project],
            onSelect: () => open(<RestoreDialog entry={entry} onClose={close} />),
          },
          entry.state === "stored" &&
            removal({
              verb: "Purge",
              kind: "entry",
              name: entry.name,
              typed: true,
              needs: ["delete", "trash", entry.project],
              consequence: "Its data cannot be recovered.",
              run: () =>
                unwrap(api.DELETE("/api/v1/trash/{entry}", { params: entryParams(entry) })),
            }),
        ]}
        empty={
          <EmptyState icon={Trash2} title="The trash is empty">
            Deleted VMs, volumes and backups appear here, and the disks that a restore replaces.
          </EmptyState>
        }
      />
      {dialog}
    </Page>
  );
}

function RestoreDialog({ entry, onClose }: { entry: Entry; onClose: () => void }) {
  const own = entry.vm ? "in-place" : "original";
  const [to, setTo] = useState<Schema<"TrashDestination">>(own);
  const [name, setName] = useState(entry.vm ? `${entry.name}-old` : entry.name);
  const [start, setStart] = useState(false);
  const hasChoices = entry.state === "stored" && !["volume", "backup"].includes(entry.kind);
  const body = hasChoices ? { to, start, name: to === "in-place" ? null : name } : {};
  return (
    <FormDialog
      title={`Restore ${entry.name}`}
      submitLabel="Restore"
      onSubmit={() => restoreEntry(entry, body)}
      onClose={onClose}
    >
      {hasChoices ? (
        <>
          <SelectField
            label="Destination"
            hint={
              to === "in-place"
                ? "The VM must be stopped. Its current disks move to the trash."
                : undefined
            }
            options={[
              { value: own, label: entry.vm ? `The VM ${entry.vm.name}` : "The VM as it was" },
              { value: "copy", label: "A copy with its own identity" },
            ]}
            value={to}
            onChange={setTo}
          />
          {to !== "in-place" && (
            <TextField label="Name" name="/name" required value={name} onChange={setName} />
          )}
          <CheckboxField label="Start the VM" value={start} onChange={setStart} />
        </>
      ) : (
        <p>It comes back as it was.</p>
      )}
    </FormDialog>
  );
}

function RetentionDialog({
  settings,
  onClose,
}: {
  settings: Schema<"TrashSettings">;
  onClose: () => void;
}) {
  const [days, setDays] = useState(Math.ceil(settings.retention_ms / DAY_MS));
  const save = () =>
    unwrap(api.PUT("/api/v1/trash-settings", { body: { retention_ms: days * DAY_MS } }));
  return (
    <FormDialog title="Retention of the trash" submitLabel="Save" onSubmit={save} onClose={onClose}>
      <NumberField
        label="Days"
        name="/retention_ms"
        required
        min={0}
        hint="This applies to all projects, and to what is in the trash already. 0 switches the trash off."
        value={days}
        onChange={setDays}
      />
    </FormDialog>
  );
}
