// Credentials: API tokens, logins and join tokens.

import { useState } from "react";
import { useParams } from "react-router";
import { api, unwrap, useList, usePermissions } from "~/api";
import { formatDateTime } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Badge,
  Button,
  CheckboxField,
  EmptyState,
  FormDialog,
  Page,
  Section,
  Table,
  Tabs,
  toast,
} from "~/ui";
import { JoinButton } from "../hosts/JoinButton";
import { SiteLink } from "../sites/SiteLink";
import { ApiTokens } from "./ApiTokens";
import { Logins } from "./Logins";
import { useDialog } from "./shared";

function JoinTokens() {
  const tokens = useList("/api/v1/tokens");
  const { dialog, removal } = useDialog();
  return (
    <Section
      title="Join tokens"
      description="A join token lets a host or member join the cluster."
      actions={<JoinButton kind="host" />}
    >
      <Table
        label="Join tokens"
        list={tokens}
        rowKey={(token) => token.id}
        empty={<EmptyState title="No join tokens">Adding a host or member creates one.</EmptyState>}
        actions={({ id, name }) => [
          removal({
            verb: "Revoke",
            kind: "join token",
            name,
            needs: ["delete", "join-tokens"],
            consequence: "Nodes that have already joined stay in the cluster.",
            run: () =>
              unwrap(api.DELETE("/api/v1/tokens/{token}", { params: { path: { token: id } } })),
          }),
        ]}
        columns={[
          { header: "Name", cell: (token) => token.name },
          { header: "For", width: 90, cell: (token) => token.role },
          { header: "Site", secondary: true, cell: (token) => <SiteLink name={token.site} /> },
          {
            header: "State",
            width: 110,
            cell: ({ valid, uses_left }) => (
              <Badge tone={valid ? "ok" : "neutral"}>
                {valid ? "valid" : uses_left === 0 ? "used" : "invalid"}
              </Badge>
            ),
          },
          { header: "Uses left", width: 100, secondary: true, cell: (token) => token.uses_left },
          { header: "Expires", secondary: true, cell: (token) => formatDateTime(token.expires_at) },
        ]}
      />
      {dialog}
    </Section>
  );
}

function RotateKeyDialog({ onClose }: { onClose: () => void }) {
  const [immediate, setImmediate] = useState(false);
  async function rotate() {
    await unwrap(api.POST("/api/v1/auth/rotate-key", { params: { query: { immediate } } }));
    toast("Signing key rotated");
  }
  return (
    <FormDialog title="Rotate signing key" submitLabel="Rotate" onSubmit={rotate} onClose={onClose}>
      <p>This replaces the key that signs access tokens. Nobody has to log in again.</p>
      <CheckboxField
        label="Refuse the old key at once"
        hint="Choose this if the key may have leaked"
        value={immediate}
        onChange={setImmediate}
      />
    </FormDialog>
  );
}

/** Shows everyone's credentials to those who may read users, and otherwise the user's own. */
export default function TokensPage() {
  const { tab } = useParams();
  const { can } = usePermissions();
  const { dialog, open, close } = useDialog();
  const tabs = [
    { label: "API tokens", to: paths.tokens() },
    { label: "Logins", to: paths.tokens("logins") },
  ];
  if (can("read", "join-tokens")) tabs.push({ label: "Join tokens", to: paths.tokens("join") });
  const View = tab === "join" ? JoinTokens : tab === "logins" ? Logins : ApiTokens;
  return (
    <Page
      title="Tokens"
      tabs={<Tabs label="Token views" tabs={tabs} />}
      actions={
        <Button needs={["write", "keys"]} onClick={() => open(<RotateKeyDialog onClose={close} />)}>
          Rotate signing key
        </Button>
      }
    >
      <View allUsers={can("read", "users")} />
      {dialog}
    </Page>
  );
}
