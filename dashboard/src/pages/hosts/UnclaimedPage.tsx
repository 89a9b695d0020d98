// The machines that wait to become hosts, and the claims that wait for their machines.

import { Plus, Server } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useAction, useApi, useList } from "~/api";
import { formatBytes, MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { SiteField } from "~/pages/sites/SiteField";
import {
  Button,
  CheckboxField,
  Command,
  EmptyState,
  FormDialog,
  LabelsField,
  Loaded,
  Page,
  Section,
  SelectField,
  Table,
  TextField,
  Time,
} from "~/ui";

const NEEDS = ["write", "join-tokens"] as const;
// A machine's request is no event.
const POLL_MS = 5000;
const TPM_KEY = /^[0-9a-f]{64}$/i;

function ClaimDialog({ prefix, onClose }: { prefix: string; onClose: () => void }) {
  const [code, setCode] = useState(prefix && `${prefix}-`);
  const [replaces, setReplaces] = useState("");
  const [name, setName] = useState("");
  const [site, setSite] = useState("");
  const [labels, setLabels] = useState<Record<string, string>>({});
  const [offline, setOffline] = useState(false);
  const hosts = useList("/api/v1/hosts", {}, { all: true }).items;
  const lost = hosts.filter(
    (it) => !it.cloud && (it.connectivity !== "connected" || it.revoked_at),
  );
  const text = code.trim();
  const claim = () =>
    unwrap(
      api.POST("/api/v1/unclaimed-hosts/claim", {
        body: {
          machine: TPM_KEY.test(text) ? { tpm_key: text } : { code: text },
          offline,
          ...(replaces ? { replaces } : { name, site: site || undefined, host_labels: labels }),
        },
      }),
    );
  return (
    <FormDialog title="Claim a machine" submitLabel="Claim" onSubmit={claim} onClose={onClose}>
      <TextField
        label="Claim code"
        name="/machine"
        hint="All 16 digits from the machine's screen, or its TPM key"
        required
        value={code}
        onChange={setCode}
      />
      <SelectField
        label="Replaces"
        name="/replaces"
        hint={
          replaces
            ? "Its VMs start from their newest replicas or backups. Keep the old machine off."
            : undefined
        }
        value={replaces}
        onChange={setReplaces}
        options={[
          { value: "", label: "No host" },
          ...lost.map((it) => ({ value: it.id, label: it.name })),
        ]}
      />
      {!replaces && (
        <>
          <TextField label="Name" name="/name" required value={name} onChange={setName} />
          <SiteField name="/site" hint="Optional" value={site} onChange={setSite} />
          <LabelsField name="/host_labels" value={labels} onChange={setLabels} />
        </>
      )}
      <CheckboxField
        label="The machine is not connected now"
        hint="The claim then waits for it for 30 days"
        value={offline}
        onChange={setOffline}
      />
    </FormDialog>
  );
}

function OpenClaims() {
  const list = useList("/api/v1/tokens", {}, { all: true, pollMs: POLL_MS });
  const withdraw = useAction((token: Schema<"TokenView">) =>
    unwrap(api.DELETE("/api/v1/tokens/{token}", { params: { path: { token: token.id } } })),
  );
  return (
    <Section title="Open claims">
      <Table
        label="Open claims"
        rows={list.items.filter((it) => it.claim && it.valid)}
        rowKey={(it) => it.id}
        empty={<EmptyState title="No claim waits for its machine" />}
        columns={[
          { header: "Host", cell: (it) => it.claim?.name },
          { header: "Site", cell: (it) => it.site ?? MISSING },
          {
            header: "Machine",
            secondary: true,
            cell: (it) => Object.values(it.claim?.machine ?? {}).join(),
          },
          { header: "Expires", secondary: true, cell: (it) => <Time at={it.expires_at} /> },
        ]}
        actions={(it) => [
          {
            label: "Withdraw",
            needs: ["delete", "join-tokens"],
            onSelect: () => withdraw.mutate(it),
          },
        ]}
      />
    </Section>
  );
}

/** Lists and claims machines. */
export default function UnclaimedPage() {
  const query = useApi("/api/v1/unclaimed-hosts", undefined, { pollMs: POLL_MS });
  const [prefix, setPrefix] = useState<string>();
  const empty = (
    <EmptyState icon={Server} title="No machine waits to be claimed">
      Boot a machine from an installer that you make with this command:
      <Command text="novacron host image novacron-host.img shops.img" />
    </EmptyState>
  );
  return (
    <Page
      title="Unclaimed hosts"
      crumbs={[{ label: "Hosts", to: paths.hosts() }]}
      actions={
        <Button variant="primary" icon={Plus} needs={NEEDS} onClick={() => setPrefix("")}>
          Claim a machine
        </Button>
      }
    >
      <Loaded query={query}>
        {({ items }) => (
          <Table
            label="Waiting machines"
            rows={items}
            rowKey={(it) => `${it.code_prefix} ${it.address} ${it.facts.serial}`}
            empty={empty}
            columns={[
              { header: "Code", width: 90, cell: (it) => `${it.code_prefix}-…` },
              { header: "Model", cell: (it) => it.facts.model || MISSING },
              { header: "Serial", secondary: true, cell: (it) => it.facts.serial || MISSING },
              {
                header: "Memory",
                secondary: true,
                width: 100,
                cell: (it) => formatBytes(it.facts.memory),
              },
              { header: "Address", secondary: true, cell: (it) => it.address },
              {
                header: "Since",
                secondary: true,
                width: 130,
                cell: (it) => <Time at={it.since} />,
              },
              { header: "Obstacle", secondary: true, cell: (it) => it.obstacle ?? MISSING },
            ]}
            actions={(it) => [
              { label: "Claim", needs: NEEDS, onSelect: () => setPrefix(it.code_prefix) },
            ]}
          />
        )}
      </Loaded>
      <OpenClaims />
      {prefix !== undefined && <ClaimDialog prefix={prefix} onClose={() => setPrefix(undefined)} />}
    </Page>
  );
}
