// The destinations of alert notifications.

import { Plus, Send } from "lucide-react";
import { useState } from "react";
import { api, IDLE_POLL_MS, type Schema, unwrap, useAction, useList } from "~/api";
import { ListField, MatchersField } from "~/pages/metrics/fields";
import { formatMatchers } from "~/pages/metrics/matchers";
import {
  Badge,
  Button,
  ConfirmDialog,
  EmptyState,
  FormDialog,
  SelectField,
  Table,
  TextField,
} from "~/ui";
import { ifUnchanged, useDraft } from "./draft";

type Receiver = Schema<"ReceiverView">;
type Target = Schema<"ReceiverTarget">;

const PATH = "/api/v1/receivers/{receiver}";
const TYPES: Record<
  Target["type"],
  { label: string; secret: string; example: string; initial: Target }
> = {
  webhook: {
    label: "Webhook or Slack",
    secret: "signing key",
    example: "https://example.com/hook",
    initial: { type: "webhook" },
  },
  alertmanager: {
    label: "Alertmanager",
    secret: "bearer token",
    example: "http://example.com:9093",
    initial: { type: "alertmanager", url: "" },
  },
  smtp: {
    label: "Email",
    secret: "password",
    example: "smtps://mail.example.com",
    initial: { type: "smtp", url: "", from: "", to: [] },
  },
};
const params = (receiver: Receiver) => ({
  path: { receiver: receiver.id },
  header: ifUnchanged(receiver),
});

function TargetFields({ value, onChange }: { value: Target; onChange: (target: Target) => void }) {
  return (
    <>
      <SelectField
        label="Type"
        options={Object.values(TYPES).map(({ label, initial }) => ({ label, value: initial.type }))}
        value={value.type}
        onChange={(type) => onChange(TYPES[type].initial)}
      />
      <TextField
        label="URL"
        name="/spec/target"
        placeholder={TYPES[value.type].example}
        required={value.type !== "webhook" || !value.url_secret}
        value={value.url ?? ""}
        onChange={(url) =>
          onChange(value.type === "webhook" ? { ...value, url: url || null } : { ...value, url })
        }
      />
      {value.type === "webhook" && (
        <TextField
          label="Secret with the URL"
          name="/spec/target/url_secret"
          hint="Name a secret instead of a URL that contains a token"
          value={value.url_secret ?? ""}
          onChange={(name) => onChange({ ...value, url_secret: name || null })}
        />
      )}
      {value.type === "smtp" && (
        <>
          <TextField
            label="Sender"
            required
            value={value.from}
            onChange={(from) => onChange({ ...value, from })}
          />
          <ListField
            label="Recipients"
            name="/spec/target/to"
            required
            value={value.to}
            onChange={(to) => onChange({ ...value, to })}
          />
          <TextField
            label="SMTP user"
            hint="Optional"
            value={value.user ?? ""}
            onChange={(user) => onChange({ ...value, user: user || null })}
          />
        </>
      )}
    </>
  );
}

function ReceiverDialog({ receiver, onClose }: { receiver?: Receiver; onClose: () => void }) {
  const { body, nameField, bind } = useDraft(receiver, { target: TYPES.webhook.initial });
  const secret = bind("secret");
  const save = () =>
    receiver
      ? unwrap(api.PUT(PATH, { params: params(receiver), body }))
      : unwrap(api.POST("/api/v1/receivers", { body }));
  return (
    <FormDialog
      title={receiver ? `Edit receiver ${receiver.name}` : "Create receiver"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <TargetFields {...bind("target")} />
      <TextField
        label={`Secret with the ${TYPES[body.spec.target.type].secret}`}
        name={secret.name}
        hint="Optional: the name of a secret in the project default"
        value={secret.value ?? ""}
        onChange={(name) => secret.onChange(name || null)}
      />
      <MatchersField
        label="Matching alerts"
        hint="For example: severity=critical. Leave empty for all alerts."
        {...bind("matchers")}
      />
    </FormDialog>
  );
}

async function sendTest({ id, name }: Receiver) {
  const { error } = await unwrap(
    api.POST("/api/v1/receivers/{receiver}/test", { params: { path: { receiver: id } } }),
  );
  if (error) throw new Error(`Cannot deliver the test alert to ${name}: ${error}`);
}

/** Lists the receivers with the state of their deliveries. */
export function ReceiversTab() {
  const list = useList("/api/v1/receivers", {}, { all: true, pollMs: IDLE_POLL_MS });
  const [editing, setEditing] = useState<{ receiver?: Receiver }>();
  const [deleting, setDeleting] = useState<Receiver>();
  const test = useAction(sendTest, { success: "Delivered the test alert" });
  return (
    <>
      <div className="spread">
        <p className="muted">Receivers are notified when an alert fires.</p>
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "receivers"]}
          onClick={() => setEditing({})}
        >
          Create receiver
        </Button>
      </div>
      <Table
        fill
        label="Receivers"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name },
          {
            header: "Type",
            width: 150,
            secondary: true,
            cell: (it) => TYPES[it.spec.target.type].label,
          },
          {
            header: "Matching alerts",
            secondary: true,
            cell: (it) => formatMatchers(it.spec.matchers) || "all",
          },
          { header: "Pending", width: 90, align: "end", secondary: true, cell: (it) => it.pending },
          { header: "Dropped", width: 90, align: "end", secondary: true, cell: (it) => it.dropped },
          {
            header: "Delivery",
            cell: ({ error }) =>
              error ? (
                <span title={error}>
                  <Badge tone="danger">failing</Badge> {error}
                </span>
              ) : (
                "no errors"
              ),
          },
        ]}
        actions={(receiver) => [
          {
            label: "Send test alert",
            needs: ["write", "receivers"],
            onSelect: () => test.mutate(receiver),
          },
          {
            label: "Edit",
            needs: ["write", "receivers"],
            onSelect: () => setEditing({ receiver }),
          },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "receivers"],
            onSelect: () => setDeleting(receiver),
          },
        ]}
        empty={
          <EmptyState icon={Send} title="No receivers">
            Nobody is notified of alerts until you add a webhook, a mail server or an Alertmanager.
          </EmptyState>
        }
      />
      {editing && <ReceiverDialog {...editing} onClose={() => setEditing(undefined)} />}
      {deleting && (
        <ConfirmDialog
          title={`Delete receiver ${deleting.name}`}
          confirmLabel="Delete receiver"
          onConfirm={() => unwrap(api.DELETE(PATH, { params: params(deleting) }))}
          onClose={() => setDeleting(undefined)}
        >
          The receiver gets no further notifications, including those that are pending.
        </ConfirmDialog>
      )}
    </>
  );
}
