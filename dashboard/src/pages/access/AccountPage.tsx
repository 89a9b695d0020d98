// The logged-in user's profile, credentials and permissions.

import { useParams } from "react-router";
import { api, unwrap, useAction, useApi, useProject, useSession } from "~/api";
import { paths } from "~/lib/paths";
import { Button, Card, Loaded, Notice, Page, Properties, Tabs } from "~/ui";
import { ApiTokens } from "../access/ApiTokens";
import { Logins } from "../access/Logins";
import { PasswordDialog } from "../access/PasswordDialog";
import { PermissionList } from "../access/permissions";
import { useDialog } from "../access/shared";
import { isExternal, USER_KINDS } from "../access/UserDialog";
import { DisableTotpDialog, EnableTotpDialog } from "./totp";

function PasswordCard() {
  const { user } = useSession();
  const { dialog, open, close } = useDialog();
  const enrol = useAction(
    () => unwrap(api.POST("/api/v1/users/{user}/totp", { params: { path: { user: user.id } } })),
    { onSuccess: (seed) => open(<EnableTotpDialog seed={seed} onClose={close} />) },
  );
  const isLdap = user.spec.kind === "ldap";
  return (
    <Card title="Authentication">
      <Properties
        items={[
          ["Password", isLdap ? "In the directory" : user.has_password ? "Set" : "Not set"],
          ["Second factor (TOTP)", user.has_totp ? "On" : "Off"],
        ]}
      />
      <div className="row">
        {!isLdap && (
          <Button onClick={() => open(<PasswordDialog user={user} onClose={close} />)}>
            {user.has_password ? "Change password" : "Set password"}
          </Button>
        )}
        {user.has_totp ? (
          <Button onClick={() => open(<DisableTotpDialog onClose={close} />)}>Disable TOTP</Button>
        ) : (
          <Button
            busy={enrol.isPending}
            disabledReason={!user.has_password && !isLdap && "Set a password first"}
            onClick={() => enrol.mutate()}
          >
            Enable TOTP
          </Button>
        )}
      </div>
      {dialog}
    </Card>
  );
}

function Profile() {
  const { user, groups, scope } = useSession();
  const kind = user.spec.kind ?? "local";
  const scoped = Boolean(scope.project || scope.role);
  return (
    <>
      <div className="grid-2">
        <Card title="Profile">
          <Properties
            items={[
              ["Name", user.name],
              ["Kind", USER_KINDS[kind]],
              ["Cluster role", user.spec.role],
              ["Groups", groups.join(", ") || undefined],
            ]}
          />
        </Card>
        {(kind === "local" || kind === "ldap") && !scoped && <PasswordCard />}
      </div>
      {scoped ? (
        <Notice
          tone="info"
          title="This login is limited to a project or role, so it cannot manage credentials"
        />
      ) : (
        <>
          <Logins allUsers={false} />
          {!isExternal(user) && <ApiTokens allUsers={false} />}
        </>
      )}
    </>
  );
}

function Permissions() {
  const project = useProject().current;
  const permissions = useApi("/api/v1/auth/permissions", { query: { project } });
  return (
    <Loaded query={permissions}>
      {(rules) => (
        <div className="grid-2">
          <Card title="Cluster-wide">
            <PermissionList rules={rules.cluster} />
          </Card>
          <Card title={`In project ${project}`}>
            <PermissionList rules={rules.project} />
          </Card>
          {rules.sites?.map((it) => (
            <Card key={it.site} title={`In site ${it.site}`}>
              <PermissionList rules={it.rules} />
            </Card>
          ))}
        </div>
      )}
    </Loaded>
  );
}

/** Shows the profile or the permissions, depending on the tab. */
export default function AccountPage() {
  const { tab } = useParams();
  const tabs = [
    { label: "Profile", to: paths.account() },
    { label: "Permissions", to: paths.account("permissions") },
  ];
  return (
    <Page title="Account" tabs={<Tabs label="Account views" tabs={tabs} />}>
      {tab === "permissions" ? <Permissions /> : <Profile />}
    </Page>
  );
}
