// Secrets. A value is fetched only when the user reveals it.

import { LockKeyhole, Plus } from "lucide-react";
import { useState } from "react";
import { api, errorText, type Schema, unwrap, useList, useProject } from "~/api";
import { UsedBy } from "~/pages/UsedBy";
import {
  Button,
  EmptyState,
  FormDialog,
  Labels,
  LabelsField,
  type MenuItems,
  Page,
  ProjectField,
  Table,
  TextArea,
  TextField,
  Time,
  toast,
} from "~/ui";
import { ifUnchanged, useDialog, ValueDialog } from "./shared";

type Secret = Schema<"SecretView">;

const paramsOf = ({ id, project }: Secret) => ({ path: { secret: id }, query: { project } });

function SecretDialog({ secret, onClose }: { secret?: Secret; onClose: () => void }) {
  const { current } = useProject();
  const [project, setProject] = useState(secret?.project ?? current);
  const [name, setName] = useState(secret?.name ?? "");
  const [labels, setLabels] = useState(secret?.labels ?? {});
  const [value, setValue] = useState("");
  // Sending the redacted spec back keeps the stored value.
  const body = { name, labels, spec: secret && !value ? secret.spec : { value } };
  const submit = () =>
    secret
      ? unwrap(
          api.PUT("/api/v1/secrets/{secret}", {
            params: paramsOf(secret),
            headers: ifUnchanged(secret),
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/secrets", { params: { query: { project } }, body }));
  return (
    <FormDialog
      title={secret ? `Edit secret ${name}` : "Create secret"}
      submitLabel={secret ? "Save" : "Create"}
      needs={["write", "secrets", project]}
      onSubmit={submit}
      onClose={onClose}
    >
      {!secret && <TextField label="Name" name="/name" required value={name} onChange={setName} />}
      {!secret && <ProjectField value={project} onChange={setProject} />}
      <TextArea
        label="Value"
        name="/spec/value"
        autoComplete="off"
        required={!secret}
        hint={
          secret
            ? "Leave empty to keep the value. A replaced value cannot be recovered."
            : "Up to 64 KiB of text"
        }
        value={value}
        onChange={setValue}
      />
      <LabelsField value={labels} onChange={setLabels} />
    </FormDialog>
  );
}

/** Lists the secrets of the selected projects. */
export default function SecretsPage() {
  const secrets = useList("/api/v1/secrets", useProject().scope);
  const { dialog, open, close, removal } = useDialog();
  async function reveal(secret: Secret) {
    try {
      const { value } = await unwrap(
        api.GET("/api/v1/secrets/{secret}/value", { params: paramsOf(secret), cache: "no-store" }),
      );
      open(
        <ValueDialog
          title={`Secret ${secret.name}`}
          note="The audit log records that you revealed this value."
          value={value}
          onClose={close}
        />,
      );
    } catch (error) {
      toast(errorText(error), "danger");
    }
  }
  const actions = (secret: Secret): MenuItems => [
    {
      label: "Reveal",
      needs: ["reveal", "secrets", secret.project],
      onSelect: () => void reveal(secret),
    },
    {
      label: "Edit",
      needs: ["write", "secrets", secret.project],
      onSelect: () => open(<SecretDialog secret={secret} onClose={close} />),
    },
    removal({
      kind: "secret",
      name: secret.name,
      typed: true,
      needs: ["delete", "secrets", secret.project],
      consequence: (
        <>
          The value cannot be recovered.
          <UsedBy kind="secret" id={secret.id} project={secret.project} />
        </>
      ),
      run: () => unwrap(api.DELETE("/api/v1/secrets/{secret}", { params: paramsOf(secret) })),
    }),
  ];
  return (
    <Page
      title="Secrets"
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "secrets"]}
          onClick={() => open(<SecretDialog onClose={close} />)}
        >
          Create secret
        </Button>
      }
    >
      <Table
        fill
        label="Secrets"
        list={secrets}
        rowKey={(secret) => secret.id}
        actions={actions}
        empty={
          <EmptyState icon={LockKeyhole} title="No secrets">
            A secret stores a password or key in encrypted form.
          </EmptyState>
        }
        columns={[
          { header: "Name", cell: (secret) => secret.name, sortBy: (secret) => secret.name },
          { header: "Project", cell: (secret) => secret.project },
          {
            header: "Labels",
            secondary: true,
            cell: (secret) => <Labels labels={secret.labels} />,
          },
          { header: "Created", secondary: true, cell: (secret) => <Time at={secret.created_at} /> },
        ]}
      />
      {dialog}
    </Page>
  );
}
