// The storage pools, their capacity and the hosts that cannot use them.

import { Database, Plus } from "lucide-react";
import { api, unwrap, useList } from "~/api";
import { formatBytes } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import { UsedBy } from "~/pages/UsedBy";
import { Button, EmptyState, Meter, Notice, Page, StateBadge, Table } from "~/ui";
import { BACKENDS, type Pool, PoolDialog } from "./PoolDialog";

const PROBLEMS_SHOWN = 3;

function Problems({ pool }: { pool: Pool }) {
  const problems = pool.problems.filter((it) => it.health !== "pending");
  if (problems.length === 0) return null;
  const title = `${pool.hosts - pool.hosts_ready} of ${pool.hosts} hosts cannot use ${pool.name}`;
  return (
    <Notice tone="warn" title={title}>
      {problems.slice(0, PROBLEMS_SHOWN).map(({ host, message }) => (
        <div key={host.id}>
          {host.name}: {message}
        </div>
      ))}
    </Notice>
  );
}

/** Lists the pools. Hosts report their space without an event, so the page polls. */
export default function PoolsPage() {
  const list = useList("/api/v1/pools", {}, { all: true, pollMs: 3000 });
  const { dialog, open, close, removal } = useDialog();
  return (
    <Page
      title="Storage pools"
      description="VMs on a shared pool migrate without copying disks, and fail over without losing data."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "pools"]}
          onClick={() => open(<PoolDialog onClose={close} />)}
        >
          Create pool
        </Button>
      }
    >
      {list.items.map((pool) => (
        <Problems key={pool.id} pool={pool} />
      ))}
      <Table
        fill
        label="Storage pools"
        list={list}
        rowKey={(it) => it.id}
        actions={(pool) => [
          {
            label: "Edit",
            needs: ["write", "pools"],
            onSelect: () => open(<PoolDialog old={pool} onClose={close} />),
          },
          removal({
            kind: "pool",
            name: pool.name,
            typed: true,
            needs: ["delete", "pools"],
            consequence: (
              <>
                The hosts stop using the storage. No data is deleted.
                <UsedBy kind="pool" id={pool.id} />
              </>
            ),
            run: () =>
              unwrap(api.DELETE("/api/v1/pools/{pool}", { params: { path: { pool: pool.id } } })),
          }),
        ]}
        empty={
          <EmptyState icon={Database} title="No storage pools">
            Without a pool, a VM's disks are in the data directory of its host.
          </EmptyState>
        }
        columns={[
          { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
          {
            header: "State",
            width: 130,
            cell: ({ state }) => (
              <StateBadge
                state={state}
                tone={state === "full" || state === "unavailable" ? "danger" : undefined}
              />
            ),
          },
          { header: "Type", secondary: true, cell: (it) => BACKENDS[it.spec.backend.kind] },
          {
            header: "Hosts",
            width: 90,
            secondary: true,
            cell: (it) => `${it.hosts_ready} of ${it.hosts}`,
          },
          {
            header: "Encryption",
            width: 110,
            secondary: true,
            cell: (it) => {
              if (it.spec.passphrase) return "On";
              return it.hosts_encrypting ? `${it.hosts_encrypting} of ${it.hosts}` : "No";
            },
          },
          { header: "VMs", width: 70, align: "end", secondary: true, cell: (it) => it.vms },
          {
            header: "Allocated",
            secondary: true,
            cell: (it) => <Meter label="Allocated" value={it.allocated} max={it.capacity} />,
          },
          {
            header: "Capacity",
            width: 110,
            align: "end",
            secondary: true,
            cell: (it) => formatBytes(it.capacity),
          },
          {
            header: "Fences",
            width: 80,
            secondary: true,
            cell: (it) => (it.fences ? "yes" : "no"),
          },
        ]}
      />
      {dialog}
    </Page>
  );
}
