// The list of managed networks.

import { Cable, Plus } from "lucide-react";
import { useState } from "react";
import { Link } from "react-router";
import { api, unwrap, useList } from "~/api";
import { MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { UsedBy } from "~/pages/UsedBy";
import { Button, ConfirmDialog, EmptyState, Page, Table } from "~/ui";
import { NetworkDialog } from "./NetworkDialog";
import { describeLink, NETWORK_PATH, type Network, NetworkBadge, POLLING } from "./network";

/** Lists the networks with their state on the hosts. */
export default function NetworkListPage() {
  const list = useList("/api/v1/networks", {}, { all: true, ...POLLING });
  const [editing, setEditing] = useState<{ old?: Network }>();
  const [deleting, setDeleting] = useState<Network>();
  const needs = ["write", "networks"] as const;
  return (
    <Page
      title="Networks"
      actions={
        <Button variant="primary" icon={Plus} needs={needs} onClick={() => setEditing({})}>
          Create network
        </Button>
      }
    >
      <Table
        fill
        label="Networks"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => <Link to={paths.network(it.name)}>{it.name}</Link> },
          { header: "Hosts", width: 130, cell: (it) => <NetworkBadge status={it.status} /> },
          { header: "Type", secondary: true, cell: (it) => describeLink(it.spec) },
          {
            header: "Subnets",
            secondary: true,
            cell: (it) => it.status.subnets.map(({ cidr }) => cidr).join(", ") || MISSING,
          },
          { header: "VMs", width: 80, align: "end", secondary: true, cell: (it) => it.status.vms },
        ]}
        actions={(old) => [
          { label: "Edit", needs, onSelect: () => setEditing({ old }) },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "networks"],
            onSelect: () => setDeleting(old),
          },
        ]}
        empty={
          <EmptyState icon={Cable} title="No networks">
            A network connects VMs and gives them addresses and DNS names.
          </EmptyState>
        }
      />
      {editing && <NetworkDialog {...editing} onClose={() => setEditing(undefined)} />}
      {deleting && (
        <ConfirmDialog
          title={`Delete network ${deleting.name}`}
          confirmLabel="Delete network"
          onConfirm={() =>
            unwrap(api.DELETE(NETWORK_PATH, { params: { path: { network: deleting.id } } }))
          }
          onClose={() => setDeleting(undefined)}
        >
          Hosts remove the interfaces that they created for it.
          <UsedBy kind="network" id={deleting.id} />
        </ConfirmDialog>
      )}
    </Page>
  );
}
