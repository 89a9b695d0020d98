// API tokens, with which scripts authenticate.

import { Plus } from "lucide-react";
import { useState } from "react";
import { api, unwrap, useList, usePermissions, useProject, useSession } from "~/api";
import { formatDateTime } from "~/lib/format";
import {
  Button,
  EmptyState,
  FormDialog,
  NumberField,
  Section,
  SelectField,
  Table,
  TextField,
  Time,
} from "~/ui";
import { NewTokenDialog, RoleField, useDialog } from "./shared";
import { isExternal } from "./UserDialog";

const DAY_MS = 86_400_000;

function CreateDialog({ onClose }: { onClose: () => void }) {
  const projects = useProject().projects.map(({ name }) => ({ value: name, label: name }));
  const { can } = usePermissions();
  const [user, setUser] = useState(useSession().user.name);
  const [name, setName] = useState("");
  const [project, setProject] = useState("");
  const [role, setRole] = useState("");
  const [days, setDays] = useState(90);
  const [token, setToken] = useState<string>();
  async function submit() {
    const body = {
      name,
      user,
      scope: { project: project || null, role: role || null },
      ttl_ms: days ? days * DAY_MS : null,
    };
    setToken((await unwrap(api.POST("/api/v1/api-tokens", { body }))).token);
  }
  if (token) return <NewTokenDialog value={token} onClose={onClose} />;
  return (
    <FormDialog
      keepOpen
      title="Create API token"
      submitLabel="Create"
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField label="Name" name="/name" required value={name} onChange={setName} />
      {can("write", "users") && (
        <TextField label="User" name="/user" required value={user} onChange={setUser} />
      )}
      <SelectField
        label="Limit to project"
        name="/scope/project"
        options={[{ value: "", label: "No limit" }, ...projects]}
        value={project}
        onChange={setProject}
      />
      <RoleField
        label="Limit to role"
        name="/scope/role"
        none="No limit"
        value={role}
        onChange={setRole}
      />
      <NumberField
        label="Lifetime in days"
        name="/ttl_ms"
        hint="Leave empty for a token that never expires"
        min={1}
        max={3650}
        value={days}
        onChange={setDays}
      />
    </FormDialog>
  );
}

/** Lists the user's own API tokens, or those of all users. */
export function ApiTokens({ allUsers }: { allUsers: boolean }) {
  const tokens = useList("/api/v1/api-tokens", { all_users: allUsers });
  const self = useSession().user;
  const { can } = usePermissions();
  const { dialog, open, close, removal } = useDialog();
  const refusal =
    isExternal(self) && !can("write", "users") && "OIDC and LDAP users cannot have API tokens";
  return (
    <Section
      title="API tokens"
      description="A token has at most the permissions of its user."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          disabledReason={refusal}
          onClick={() => open(<CreateDialog onClose={close} />)}
        >
          Create API token
        </Button>
      }
    >
      <Table
        label="API tokens"
        list={tokens}
        rowKey={(token) => token.id}
        empty={
          <EmptyState title="No API tokens">
            Create one for each script that uses the API.
          </EmptyState>
        }
        actions={({ id, name, user }) => [
          removal({
            verb: "Revoke",
            kind: "API token",
            name,
            needs: user === self.name ? undefined : ["delete", "users"],
            consequence: `Clients that use this token of ${user} lose access at once.`,
            run: () =>
              unwrap(
                api.DELETE("/api/v1/api-tokens/{api_token}", {
                  params: { path: { api_token: id }, query: { user } },
                }),
              ),
          }),
        ]}
        columns={[
          { header: "Name", cell: (token) => token.name },
          allUsers && { header: "User", cell: (token) => token.user },
          { header: "Project", secondary: true, cell: ({ scope }) => scope.project ?? "No limit" },
          { header: "Role", secondary: true, cell: ({ scope }) => scope.role ?? "No limit" },
          { header: "Created", secondary: true, cell: (token) => <Time at={token.created_at} /> },
          {
            header: "Expires",
            cell: (token) => (token.expires_at ? formatDateTime(token.expires_at) : "Never"),
          },
        ]}
      />
      {dialog}
    </Section>
  );
}
