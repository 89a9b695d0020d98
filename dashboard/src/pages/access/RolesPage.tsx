// Built-in and custom roles, and their bindings.

import { Plus } from "lucide-react";
import { useState } from "react";
import { useParams } from "react-router";
import { api, type Schema, unwrap, useApi, useList } from "~/api";
import { paths } from "~/lib/paths";
import {
  Button,
  Dialog,
  FormDialog,
  LabelsField,
  Loaded,
  Page,
  Section,
  Table,
  Tabs,
  TextField,
} from "~/ui";
import { Bindings } from "./Bindings";
import { kindsOf, PermissionGrid, PermissionList } from "./permissions";
import { ifUnchanged, useDialog } from "./shared";

type Role = Schema<"RoleView">;
const needs = ["write", "roles"] as const;

/** Edits `role`, or creates a role that starts with the permissions of `template`. */
function RoleDialog({
  role,
  template = role,
  onClose,
}: {
  role?: Role;
  template?: Role;
  onClose: () => void;
}) {
  // The admin role has every permission that exists.
  const admin = useApi("/api/v1/roles/{role}", { path: { role: "admin" } });
  const [name, setName] = useState(role?.name ?? "");
  const [labels, setLabels] = useState(role?.labels ?? {});
  const [rules, setRules] = useState(template?.spec.rules ?? []);
  const body = { name, labels, spec: { rules } };
  const submit = () =>
    role
      ? unwrap(
          api.PUT("/api/v1/roles/{role}", {
            params: { path: { role: role.id } },
            headers: ifUnchanged(role),
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/roles", { body }));
  return (
    <FormDialog
      wide
      title={role ? `Edit role ${name}` : "Create role"}
      submitLabel={role ? "Save" : "Create"}
      onSubmit={submit}
      onClose={onClose}
    >
      {!role && <TextField label="Name" name="/name" required value={name} onChange={setName} />}
      <p className="muted">
        "write" covers actions such as starting a VM, "connect" consoles and guest files, and
        "reveal" secret values. Live updates need "read events".
      </p>
      <Loaded query={admin}>
        {({ spec }) => <PermissionGrid available={spec.rules} rules={rules} onChange={setRules} />}
      </Loaded>
      <LabelsField value={labels} onChange={setLabels} />
    </FormDialog>
  );
}

function Roles() {
  const roles = useList("/api/v1/roles");
  const { dialog, open, close, removal } = useDialog();
  const actions = (role: Role) => [
    {
      label: "Show permissions",
      onSelect: () =>
        open(
          <Dialog title={`Role ${role.name}`} onClose={close}>
            <PermissionList rules={role.spec.rules} />
          </Dialog>,
        ),
    },
    {
      label: "Edit",
      needs,
      disabledReason: role.built_in && "A built-in role cannot be changed",
      onSelect: () => open(<RoleDialog role={role} onClose={close} />),
    },
    {
      label: "Duplicate",
      needs,
      onSelect: () => open(<RoleDialog template={role} onClose={close} />),
    },
    !role.built_in &&
      removal({
        kind: "role",
        name: role.name,
        needs: ["delete", "roles"],
        consequence: "A role can be deleted only if no binding or API token uses it.",
        run: () =>
          unwrap(api.DELETE("/api/v1/roles/{role}", { params: { path: { role: role.id } } })),
      }),
  ];
  return (
    <Section
      title="All roles"
      description="A role is a set of permissions. A user's roles add up."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={needs}
          onClick={() => open(<RoleDialog onClose={close} />)}
        >
          Create role
        </Button>
      }
    >
      <Table
        label="Roles"
        list={roles}
        rowKey={(role) => role.name}
        actions={actions}
        columns={[
          { header: "Name", width: 180, cell: (role) => role.name },
          { header: "Type", width: 100, cell: (role) => (role.built_in ? "Built-in" : "Custom") },
          {
            header: "Verbs",
            width: 260,
            secondary: true,
            cell: (role) => [...new Set(role.spec.rules?.flatMap((it) => it.verbs))].join(", "),
          },
          {
            header: "Has permissions on",
            secondary: true,
            cell: (role) => kindsOf(role.spec.rules).join(", "),
          },
        ]}
      />
      {dialog}
    </Section>
  );
}

/** Shows roles or bindings, depending on the tab. */
export default function RolesPage() {
  const { tab } = useParams();
  const tabs = [
    { label: "Roles", to: paths.roles() },
    { label: "Bindings", to: paths.roles("bindings") },
  ];
  return (
    <Page title="Roles" tabs={<Tabs label="Role views" tabs={tabs} />}>
      {tab === "bindings" ? <Bindings /> : <Roles />}
    </Page>
  );
}
