// One managed network: its settings, errors and addresses.

import { Pencil } from "lucide-react";
import { useState } from "react";
import { Link, useParams } from "react-router";
import { useApi } from "~/api";
import { MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Button,
  Card,
  EmptyState,
  Labels,
  Loaded,
  Notice,
  Page,
  Properties,
  Section,
  Table,
} from "~/ui";
import { NetworkDialog } from "./NetworkDialog";
import { describeLink, NETWORK_PATH, type Network, NetworkBadge, POLLING } from "./network";

/** The API caps the size of a subnet at this value. */
const SIZE_MAX = 2 ** 32 - 1;

function Settings({ spec, status }: Network) {
  const reservations = spec.subnets?.flatMap((it) => it.reservations ?? []) ?? [];
  return (
    <Card title="Settings">
      <Properties
        items={[
          ["Type", describeLink(spec)],
          ["Projects", spec.projects?.join(", ") || "all"],
          ["Host labels", <Labels key="labels" labels={spec.host_selector} />],
          ["DHCP and DNS", spec.dhcp && status.subnets[0] ? "on" : "off"],
          ...status.subnets.map(
            ({ cidr, assigned, size }) =>
              [cidr, `${assigned}${size < SIZE_MAX ? ` of ${size}` : ""} assigned`] as const,
          ),
          ...reservations.map((it) => [it.address, `reserved for ${it.project}/${it.vm}`] as const),
          ...(spec.forwards ?? []).map(
            (it) =>
              [
                `Host port ${it.host_port}/${it.protocol}`,
                `forwarded to ${it.project}/${it.vm}:${it.port}`,
              ] as const,
          ),
        ]}
      />
    </Card>
  );
}

function Addresses({ network }: { network: string }) {
  const [tokens, setTokens] = useState<string[]>([]);
  const query = useApi("/api/v1/networks/{network}/ports", {
    path: { network },
    query: { page_token: tokens.at(-1) },
  });
  return (
    <Section title="Addresses">
      <Loaded query={query}>
        {({ items, next_page_token: next }) => (
          <>
            <Table
              label="Addresses"
              rows={items.flatMap((vm) => vm.ports.map((port) => ({ ...vm, ...port })))}
              rowKey={(it) => it.mac}
              empty={<EmptyState title="No VMs">Choose this network for a VM's NIC.</EmptyState>}
              columns={[
                {
                  header: "VM",
                  cell: (it) => (
                    <Link to={paths.vm({ project: it.project, name: it.vm })}>{it.vm}</Link>
                  ),
                },
                { header: "Project", secondary: true, cell: (it) => it.project },
                { header: "Addresses", cell: (it) => it.addresses.join(", ") || MISSING },
                { header: "MAC address", secondary: true, cell: (it) => it.mac },
                { header: "DNS name", secondary: true, cell: (it) => it.dns_name ?? MISSING },
              ]}
            />
            <div className="spread">
              {tokens[0] && (
                <Button onClick={() => setTokens(tokens.slice(0, -1))}>Previous page</Button>
              )}
              {next && <Button onClick={() => setTokens([...tokens, next])}>Next page</Button>}
            </div>
          </>
        )}
      </Loaded>
    </Section>
  );
}

/** Shows the network that the path names. */
export default function NetworkPage() {
  const { network = "" } = useParams();
  const query = useApi(NETWORK_PATH, { path: { network } }, POLLING);
  const [editing, setEditing] = useState<Network>();
  return (
    <Page
      title={network}
      crumbs={[{ label: "Networks", to: paths.networks() }]}
      badge={query.data && <NetworkBadge status={query.data.status} />}
      actions={
        query.data && (
          <Button
            icon={Pencil}
            needs={["write", "networks"]}
            onClick={() => setEditing(query.data)}
          >
            Edit
          </Button>
        )
      }
    >
      <Loaded query={query}>
        {(it) => (
          <>
            {it.status.failures.map(({ host, error }) => (
              <Notice key={host} tone="danger" title={`Host ${host} cannot set up the network`}>
                {error}
              </Notice>
            ))}
            {it.status.warnings?.map((text) => (
              <Notice key={text} tone="warn" title="Check the network's settings">
                {text}
              </Notice>
            ))}
            <Settings {...it} />
            <Addresses key={it.id} network={it.id} />
          </>
        )}
      </Loaded>
      {editing && <NetworkDialog old={editing} onClose={() => setEditing(undefined)} />}
    </Page>
  );
}
