// Users, service accounts and their groups.

import { Plus } from "lucide-react";
import { api, type Schema, unwrap, useList, useSession } from "~/api";
import { MISSING } from "~/lib/format";
import { useUrlState } from "~/lib/url-state";
import { Badge, Button, EmptyState, Page, SearchInput, Section, Table } from "~/ui";
import { BindingDialog } from "./Bindings";
import { PasswordDialog } from "./PasswordDialog";
import { useDialog } from "./shared";
import { isExternal, USER_KINDS, UserDialog } from "./UserDialog";

type User = Schema<"UserView">;
const needs = ["write", "users"] as const;

/** Lists users, and the groups that they belong to. */
export default function UsersPage() {
  const users = useList("/api/v1/users", {}, { all: true });
  const self = useSession().user;
  const [search, setSearch] = useUrlState("q", "");
  const { dialog, open, close, removal } = useDialog();
  const groups = [...new Set(users.items.flatMap((user) => user.spec.groups ?? []))].sort();
  const grant = (subject: Schema<"BindingSubject">) => ({
    label: "Grant role",
    needs: ["write", "bindings"] as const,
    onSelect: () => open(<BindingDialog subject={subject} onClose={close} />),
  });
  function actions(user: User) {
    const { name } = user;
    const params = { path: { user: user.id } };
    return [
      { label: "Edit", needs, onSelect: () => open(<UserDialog user={user} onClose={close} />) },
      grant({ kind: "user", name }),
      (user.spec.kind ?? "local") === "local" && {
        label: "Set password",
        needs,
        onSelect: () => open(<PasswordDialog user={user} onClose={close} />),
      },
      user.has_totp &&
        user.id !== self.id &&
        removal({
          verb: "Disable TOTP",
          kind: "of user",
          name,
          needs,
          consequence: "The password alone will be enough to log in.",
          run: () => unwrap(api.POST("/api/v1/users/{user}/totp/disable", { params, body: {} })),
        }),
      removal({
        kind: "user",
        name,
        typed: true,
        needs: ["delete", "users"],
        consequence: isExternal(user)
          ? "The user loses their bindings, but can log in again. To prevent that, disable the user."
          : "This also deletes the user's credentials and bindings.",
        run: () => unwrap(api.DELETE("/api/v1/users/{user}", { params })),
      }),
    ];
  }
  return (
    <Page
      title="Users"
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={needs}
          onClick={() => open(<UserDialog onClose={close} />)}
        >
          Create user
        </Button>
      }
    >
      <div className="toolbar">
        <SearchInput label="Search users" value={search} onChange={setSearch} />
      </div>
      <Table
        label="Users"
        list={users}
        rows={users.items.filter((user) => user.name.includes(search.toLowerCase()))}
        rowKey={(user) => user.id}
        actions={actions}
        empty={<EmptyState title="No user matches the search" />}
        columns={[
          { header: "Name", cell: (user) => user.name, sortBy: (user) => user.name },
          {
            header: "State",
            width: 110,
            cell: ({ spec }) =>
              spec.disabled ? (
                <Badge tone="warn">disabled</Badge>
              ) : (
                <Badge tone="ok">enabled</Badge>
              ),
          },
          { header: "Kind", secondary: true, cell: ({ spec }) => USER_KINDS[spec.kind ?? "local"] },
          { header: "Cluster role", secondary: true, cell: ({ spec }) => spec.role ?? MISSING },
          {
            header: "Groups",
            secondary: true,
            cell: ({ spec }) => spec.groups?.join(", ") || MISSING,
          },
          {
            header: "TOTP",
            width: 80,
            secondary: true,
            cell: (user) => (user.has_totp ? "On" : "Off"),
          },
        ]}
      />
      {!users.isPending && !users.error && (
        <Section
          title="Groups"
          description="External groups are not listed. Grant them roles as oidc:NAME or ldap:NAME."
        >
          <Table
            label="Groups"
            rows={groups}
            rowKey={(name) => name}
            rowLabel={(name) => `group ${name}`}
            actions={(name) => [grant({ kind: "group", name })]}
            empty={<EmptyState title="No groups">Edit a user to add them to a group.</EmptyState>}
            columns={[
              { header: "Group", cell: (name) => name },
              {
                header: "Users",
                cell: (name) =>
                  users.items
                    .flatMap((user) => (user.spec.groups?.includes(name) ? user.name : []))
                    .join(", "),
              },
            ]}
          />
        </Section>
      )}
      {dialog}
    </Page>
  );
}
