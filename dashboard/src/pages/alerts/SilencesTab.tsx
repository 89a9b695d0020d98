// Silences and maintenance windows.

import { BellOff, Plus } from "lucide-react";
import { useState } from "react";
import { api, IDLE_POLL_MS, type Schema, unwrap, useList } from "~/api";
import { MISSING, plural } from "~/lib/format";
import { MatchersField } from "~/pages/metrics/fields";
import { formatMatchers } from "~/pages/metrics/matchers";
import {
  Button,
  ConfirmDialog,
  EmptyState,
  type FieldProps,
  FormDialog,
  NumberField,
  StateBadge,
  Table,
  TextField,
  Time,
} from "~/ui";
import { ifUnchanged, useDraft } from "./draft";

type Silence = Schema<"SilenceView">;

const PATH = "/api/v1/silences/{silence}";
const DURATION_DEFAULT_MS = 2 * 3_600_000;
const target = (silence: Silence) => ({
  path: { silence: silence.id },
  header: ifUnchanged(silence),
});

/** A time in UTC, entered in the user's time zone. */
function TimeField({
  value,
  onChange,
  ...field
}: FieldProps & { value: string; onChange: (utc: string) => void }) {
  const [text, setText] = useState(() =>
    new Date(Date.parse(value) - new Date(value).getTimezoneOffset() * 60_000)
      .toJSON()
      .slice(0, 16),
  );
  return (
    <TextField
      type="datetime-local"
      required
      {...field}
      value={text}
      onChange={(next) => {
        setText(next);
        onChange(new Date(next).toJSON());
      }}
    />
  );
}

/** Edits `silence`, or creates one that initially matches `alert`. */
export function SilenceDialog({
  silence,
  alert,
  onClose,
}: {
  silence?: Silence;
  alert?: Schema<"AlertView">;
  onClose: () => void;
}) {
  const labels: Record<string, string> = alert ? { alertname: alert.rule, ...alert.labels } : {};
  const initial = {
    matchers: Object.entries(labels).map(([label, value]) => ({ label, values: [value] })),
    starts_at: new Date(new Date().setSeconds(0, 0)).toJSON(),
    ends_at: new Date(Date.now() + DURATION_DEFAULT_MS).toJSON(),
  };
  const { body, nameField, bind } = useDraft(
    silence,
    initial,
    alert && `${alert.rule.slice(0, 50)}-${Date.now().toString(36)}`,
  );
  const save = () =>
    silence
      ? unwrap(api.PUT(PATH, { params: target(silence), body }))
      : unwrap(api.POST("/api/v1/silences", { body }));
  return (
    <FormDialog
      title={silence ? `Edit silence ${silence.name}` : "Create silence"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <MatchersField
        label="Matching alerts"
        required
        hint="For example: site=edge, severity!=critical. The label alertname holds the rule's name."
        {...bind("matchers")}
      />
      <TimeField label="Start" {...bind("starts_at")} />
      <TimeField label="End" {...bind("ends_at")} />
      <NumberField
        label="Repeat every (days)"
        min={1}
        hint="Optional, for a maintenance window"
        {...bind("repeat_days")}
      />
      <TextField label="Comment" {...bind("comment")} value={body.spec.comment ?? ""} />
    </FormDialog>
  );
}

function stateOf({ active, spec }: Silence): string {
  if (active) return "active";
  return spec.repeat_days || Date.parse(spec.ends_at) > Date.now() ? "scheduled" : "expired";
}

/** Lists the silences. It polls, because a period starts and ends without an event. */
export function SilencesTab() {
  const list = useList("/api/v1/silences", {}, { all: true, pollMs: IDLE_POLL_MS });
  const [editing, setEditing] = useState<{ silence?: Silence }>();
  const [deleting, setDeleting] = useState<Silence>();
  return (
    <>
      <div className="spread">
        <p className="muted">Silenced alerts send no notifications.</p>
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "alerts"]}
          onClick={() => setEditing({})}
        >
          Create silence
        </Button>
      </div>
      <Table
        fill
        label="Silences"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name },
          { header: "State", width: 120, cell: (it) => <StateBadge state={stateOf(it)} /> },
          {
            header: "Matching alerts",
            secondary: true,
            cell: ({ spec }) => (
              <code title={formatMatchers(spec.matchers)}>{formatMatchers(spec.matchers)}</code>
            ),
          },
          {
            header: "Start",
            width: 130,
            secondary: true,
            cell: (it) => <Time at={it.spec.starts_at} />,
          },
          {
            header: "End",
            width: 130,
            secondary: true,
            cell: (it) => <Time at={it.spec.ends_at} />,
          },
          {
            header: "Interval",
            width: 90,
            secondary: true,
            cell: ({ spec }) => (spec.repeat_days ? plural(spec.repeat_days, "day") : MISSING),
          },
          { header: "Comment", secondary: true, cell: (it) => it.spec.comment },
        ]}
        actions={(silence) => [
          { label: "Edit", needs: ["write", "alerts"], onSelect: () => setEditing({ silence }) },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "alerts"],
            onSelect: () => setDeleting(silence),
          },
        ]}
        empty={
          <EmptyState icon={BellOff} title="No silences">
            A silence stops the notifications of matching alerts, for example during maintenance.
          </EmptyState>
        }
      />
      {editing && <SilenceDialog {...editing} onClose={() => setEditing(undefined)} />}
      {deleting && (
        <ConfirmDialog
          title={`Delete silence ${deleting.name}`}
          confirmLabel="Delete silence"
          onConfirm={() => unwrap(api.DELETE(PATH, { params: target(deleting) }))}
          onClose={() => setDeleting(undefined)}
        >
          Matching alerts are sent to receivers again.
        </ConfirmDialog>
      )}
    </>
  );
}
