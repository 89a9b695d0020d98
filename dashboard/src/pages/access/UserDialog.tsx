// Creates or edits a user.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { CheckboxField, FormDialog, LabelsField, SelectField, TextField } from "~/ui";
import { ifUnchanged, NewTokenDialog } from "./shared";

/** The label of each kind of user. */
export const USER_KINDS = {
  local: "Local user",
  service: "Service account",
  oidc: "OIDC user",
  ldap: "LDAP user",
};

/** Whether an OIDC provider or LDAP directory decides if the user exists. */
export const isExternal = ({ spec }: Schema<"UserView">) =>
  spec.kind === "oidc" || spec.kind === "ldap";

/** Edits `user`, or creates one. A new user without a password gets an API token. */
export function UserDialog({ user, onClose }: { user?: Schema<"UserView">; onClose: () => void }) {
  const [name, setName] = useState(user?.name ?? "");
  const [kind, setKind] = useState(user?.spec.kind ?? "local");
  const [role, setRole] = useState<Schema<"UserRole"> | "none">(user?.spec.role ?? "none");
  const [groups, setGroups] = useState(user?.spec.groups?.join(", ") ?? "");
  const [disabled, setDisabled] = useState(user?.spec.disabled ?? false);
  const [labels, setLabels] = useState(user?.labels ?? {});
  const [password, setPassword] = useState("");
  const [token, setToken] = useState<string>();
  async function submit() {
    const spec = {
      kind,
      disabled,
      role: role === "none" ? null : role,
      groups: groups.split(/[\s,]+/).filter(Boolean),
    };
    const body = { name, labels, spec };
    if (user) {
      await unwrap(
        api.PUT("/api/v1/users/{user}", {
          params: { path: { user: user.id } },
          headers: ifUnchanged(user),
          body,
        }),
      );
      return onClose();
    }
    const created: Schema<"UserCreated"> = await unwrap(
      api.POST("/api/v1/users", {
        body: { ...body, password: kind === "local" ? password : undefined },
      }),
    );
    if (created.token) setToken(created.token);
    else onClose();
  }
  if (token) return <NewTokenDialog value={token} onClose={onClose} />;
  return (
    <FormDialog
      keepOpen
      title={user ? `Edit user ${name}` : "Create user"}
      submitLabel={user ? "Save" : "Create"}
      onSubmit={submit}
      onClose={onClose}
    >
      {!user && (
        <>
          <TextField label="Name" name="/name" required value={name} onChange={setName} />
          <SelectField
            label="Kind"
            name="/spec/kind"
            hint="A service account gets an API token. OIDC and LDAP users appear when they first log in."
            options={(["local", "service"] as const).map((value) => ({
              value,
              label: USER_KINDS[value],
            }))}
            value={kind}
            onChange={setKind}
          />
          {kind === "local" && (
            <TextField
              label="Password"
              name="/password"
              type="password"
              autoComplete="new-password"
              hint="12 to 256 characters"
              required
              value={password}
              onChange={setPassword}
            />
          )}
        </>
      )}
      <SelectField
        label="Cluster role"
        name="/spec/role"
        hint="Applies to all projects. For one project, grant a role on its page."
        options={["none", "viewer", "operator", "admin"]}
        value={role}
        onChange={setRole}
      />
      <TextField
        label="Groups"
        name="/spec/groups"
        hint="Names separated by commas. A new name creates a group."
        value={groups}
        onChange={setGroups}
      />
      <LabelsField value={labels} onChange={setLabels} />
      {user && (
        <CheckboxField
          label="Disabled"
          name="/spec/disabled"
          hint="Ends all logins, and suspends the password and API tokens"
          value={disabled}
          onChange={setDisabled}
        />
      )}
    </FormDialog>
  );
}
