// Active logins of browsers and the CLI.

import { api, logOut, unwrap, useList, useSession } from "~/api";
import { formatDateTime, MISSING } from "~/lib/format";
import { Badge, Section, Table, Time } from "~/ui";
import { useDialog } from "./shared";

/** Lists the user's own logins, or those of all users. */
export function Logins({ allUsers }: { allUsers: boolean }) {
  const logins = useList("/api/v1/logins", { all_users: allUsers });
  const self = useSession().user;
  const { dialog, removal } = useDialog();
  return (
    <Section title="Logins" description="Revoke any login that you do not recognise.">
      <Table
        label="Logins"
        list={logins}
        rowKey={(login) => login.id}
        rowLabel={(login) => `login of ${login.user}`}
        actions={({ id, user, current }) => [
          removal({
            verb: "Revoke",
            kind: "login of",
            name: user,
            needs: user === self.name ? undefined : ["delete", "users"],
            consequence: current
              ? "This logs you out."
              : "The client is logged out, and its consoles close.",
            run: () =>
              current
                ? logOut()
                : unwrap(api.DELETE("/api/v1/logins/{login}", { params: { path: { login: id } } })),
          }),
        ]}
        columns={[
          {
            header: "User",
            cell: (login) => (
              <>
                {login.user} {login.current && <Badge tone="info">this browser</Badge>}
              </>
            ),
          },
          { header: "Address", secondary: true, cell: (login) => login.address ?? MISSING },
          {
            header: "Logged in",
            width: 120,
            secondary: true,
            cell: (login) => <Time at={login.created_at} />,
          },
          {
            header: "Last renewed",
            width: 120,
            secondary: true,
            cell: (login) => <Time at={login.refreshed_at} />,
          },
          {
            header: "Expires",
            width: 200,
            secondary: true,
            cell: (login) => formatDateTime(login.expires_at),
          },
        ]}
      />
      {dialog}
    </Section>
  );
}
