// What the pages of imports share.

import type { Schema } from "~/api";
import { paths } from "~/lib/paths";
import { Badge, Properties, StateBadge, type Tone } from "~/ui";

export type Batch = Schema<"ImportBatchView">;
export type BatchSpec = Schema<"ImportBatchSpec">;
export type BatchVm = Schema<"BatchVmView">;
export type SourceVm = Schema<"SourceVm">;

export const CRUMBS = [{ label: "Imports", to: paths.imports() }];

/** A copy makes progress without events, so these pages also poll. */
export const POLLING = { pollMs: 3_000 };

const NOTE_KINDS: Record<Schema<"NoteKind">, { label: string; tone: Tone }> = {
  blocked: { label: "blocks the import", tone: "danger" },
  changed: { label: "changed", tone: "neutral" },
  dropped: { label: "not imported", tone: "warn" },
};

/** Whether a VM is imported or its import is cancelled. */
export const hasEnded = ({ state }: BatchVm) => state === "done" || state === "cancelled";

/** Sums up the states of a batch's VMs. */
export function BatchBadge({ batch: { vms, is_busy } }: { batch: Batch }) {
  if (vms.every(hasEnded)) return <StateBadge state="ended" />;
  if (is_busy) return <StateBadge state="working" tone="info" />;
  return <StateBadge state={vms.some((it) => it.state === "failed") ? "failed" : "ready"} />;
}

/** Lists the settings that a VM does not keep as they are. */
export function NoteList({ notes }: { notes: Schema<"ImportNote">[] }) {
  if (notes.length === 0) return <p className="muted">All settings are kept</p>;
  return (
    <ul>
      {notes.map(({ kind, text }) => (
        <li key={`${kind} ${text}`}>
          <Badge tone={NOTE_KINDS[kind].tone}>{NOTE_KINDS[kind].label}</Badge> {text}
        </li>
      ))}
    </ul>
  );
}

/** Lists the notes of each VM of a batch. */
export function BatchNotes({ vms }: { vms: BatchVm[] }) {
  const items = vms.map(({ id, name, from, notes }) => {
    const title = from === name ? name : `${name} (from ${from})`;
    return [title, <NoteList key={id} notes={notes} />] as const;
  });
  return <Properties items={items} />;
}
