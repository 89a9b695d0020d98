// The peers of this cluster, and the tokens that admit new ones.

import { Plus } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useList } from "~/api";
import { formatDateTime, formatDuration } from "~/lib/format";
import { ifUnchanged, RoleField, useDialog, ValueDialog } from "~/pages/access/shared";
import {
  Button,
  CheckboxField,
  ConfirmDialog,
  EmptyState,
  FormDialog,
  ListField,
  Section,
  StateBadge,
  Table,
  TextField,
} from "~/ui";
import { POLL } from "./shared";

type Peer = Schema<"PeerView">;
type Grant = Schema<"PeerGrant">;
type DialogProps = { onClose: () => void };

const WRITE = ["write", "peers"] as const;

function GrantFields({ value, onChange }: { value: Grant; onChange: (grant: Grant) => void }) {
  return (
    <>
      <ListField
        label="Projects"
        name="/spec/projects"
        hint="The projects of this cluster in which the peer may act"
        value={value.projects}
        onChange={(projects) => onChange({ ...value, projects })}
      />
      <RoleField
        label="Role"
        name="/spec/role"
        value={value.role ?? ""}
        onChange={(role) => onChange({ ...value, role })}
      />
      <CheckboxField
        label="Accept migrations"
        hint="During a migration the peer's host has root access to the destination host."
        value={value.accept_migrations ?? false}
        onChange={(accept_migrations) => onChange({ ...value, accept_migrations })}
      />
    </>
  );
}

/** Redeems the other cluster's token if `redeems` is set, and otherwise creates one for it. */
function PeeringDialog({ redeems, onClose }: DialogProps & { redeems?: boolean }) {
  const [name, setName] = useState("");
  const [token, setToken] = useState("");
  const [spec, setSpec] = useState<Grant>({ projects: ["default"], role: "operator" });
  const [created, setCreated] = useState<string>();
  const add = () =>
    unwrap(api.POST("/api/v1/peers", { body: { name, spec: { ...spec, token: token.trim() } } }));
  async function create() {
    const result = await unwrap(api.POST("/api/v1/peer-tokens", { body: { name, spec } }));
    setCreated("token" in result ? result.token : undefined);
  }
  if (created) {
    const note = "Add this cluster as a peer in the other one. The token works once, for an hour.";
    return <ValueDialog title="New peer token" note={note} value={created} onClose={onClose} />;
  }
  const title = redeems ? "Add peer" : "Create token";
  return (
    <FormDialog
      title={title}
      submitLabel={title}
      keepOpen={!redeems}
      onSubmit={redeems ? add : create}
      onClose={onClose}
    >
      <TextField
        label="Name"
        name="/name"
        required
        hint="What this cluster will call the other one"
        value={name}
        onChange={setName}
      />
      {redeems && (
        <TextField
          label="Token"
          name="/spec/token"
          type="password"
          required
          hint="A peer token that the other cluster has created"
          value={token}
          onChange={setToken}
        />
      )}
      <GrantFields value={spec} onChange={setSpec} />
    </FormDialog>
  );
}

function EditDialog({ peer, onClose }: DialogProps & { peer: Peer }) {
  const [spec, setSpec] = useState(peer.spec);
  const save = () =>
    unwrap(
      api.PUT("/api/v1/peers/{peer}", {
        params: { path: { peer: peer.id }, header: ifUnchanged(peer) },
        body: { name: peer.name, labels: peer.labels, spec },
      }),
    );
  return (
    <FormDialog title={`Edit ${peer.name}`} submitLabel="Save" onSubmit={save} onClose={onClose}>
      <GrantFields value={spec} onChange={setSpec} />
    </FormDialog>
  );
}

function RemoveDialog({ peer, onClose }: DialogProps & { peer: Peer }) {
  const [force, setForce] = useState(false);
  const params = { path: { peer: peer.id }, query: { force } };
  return (
    <ConfirmDialog
      title={`Remove peer ${peer.name}`}
      confirmLabel="Remove"
      typed={peer.name}
      onConfirm={() => unwrap(api.DELETE("/api/v1/peers/{peer}", { params }))}
      onClose={onClose}
    >
      <p>This cluster refuses the peer at once. Peering again needs a new token.</p>
      <CheckboxField
        label="Remove it even if migrations or recovery plans depend on it"
        value={force}
        onChange={setForce}
      />
    </ConfirmDialog>
  );
}

/** Lists, adds and removes peers and unused peer tokens. */
export function PeersTab() {
  const peers = useList("/api/v1/peers", {}, { all: true, ...POLL });
  const tokens = useList("/api/v1/peer-tokens", {}, { all: true });
  const { dialog, open, close, removal } = useDialog();
  return (
    <>
      <Section
        title="Peers"
        description="Create a token in one cluster, and add the peer with it in the other."
        actions={
          <>
            <Button needs={WRITE} onClick={() => open(<PeeringDialog onClose={close} />)}>
              Create token
            </Button>
            <Button
              variant="primary"
              icon={Plus}
              needs={WRITE}
              onClick={() => open(<PeeringDialog redeems onClose={close} />)}
            >
              Add peer
            </Button>
          </>
        }
      >
        <Table
          label="Peers"
          list={peers}
          rowKey={(it) => it.id}
          empty={<EmptyState title="No peers" />}
          actions={(peer) => [
            {
              label: "Edit",
              needs: WRITE,
              onSelect: () => open(<EditDialog peer={peer} onClose={close} />),
            },
            {
              label: "Remove",
              danger: true,
              needs: ["delete", "peers"],
              onSelect: () => open(<RemoveDialog peer={peer} onClose={close} />),
            },
          ]}
          columns={[
            { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
            {
              header: "State",
              width: 130,
              cell: (it) => (
                <StateBadge
                  state={it.reachable ? "connected" : "unreachable"}
                  title={it.error ?? undefined}
                />
              ),
            },
            { header: "Round trip", secondary: true, cell: (it) => formatDuration(it.rtt_ms) },
            { header: "Projects", cell: (it) => it.spec.projects.join(", ") },
            { header: "Role", secondary: true, cell: (it) => it.spec.role },
            {
              header: "Migrations",
              secondary: true,
              cell: (it) => (it.spec.accept_migrations ? "accepted" : "refused"),
            },
          ]}
        />
      </Section>
      {tokens.items.length > 0 && (
        <Section title="Unused tokens">
          <Table
            label="Unused tokens"
            list={tokens}
            rowKey={(it) => it.id}
            actions={({ id, name }) => [
              removal({
                verb: "Revoke",
                kind: "peer token",
                name,
                needs: ["delete", "peers"],
                consequence: "No cluster can become a peer with it.",
                run: () =>
                  unwrap(
                    api.DELETE("/api/v1/peer-tokens/{peer-token}", {
                      params: { path: { "peer-token": id } },
                    }),
                  ),
              }),
            ]}
            columns={[
              { header: "Name", cell: (it) => it.name },
              { header: "Projects", cell: (it) => it.grant.projects.join(", ") },
              { header: "Expires", secondary: true, cell: (it) => formatDateTime(it.expires_at) },
            ]}
          />
        </Section>
      )}
      {dialog}
    </>
  );
}
