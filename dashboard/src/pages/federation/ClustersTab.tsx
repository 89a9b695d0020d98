// The capacity and cost of each cluster, and the reservations in this one.

import { api, type Schema, unwrap, useApi, useList, usePermissions, useProject } from "~/api";
import { formatBytes, formatDuration } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import { Loaded, Section, Table, Time } from "~/ui";
import { AGE_COLUMN, CLUSTER_COLUMN, POLL, resourceColumns } from "./shared";

function Reservations() {
  const enabled = usePermissions().can("read", "vms");
  const list = useList("/api/v1/reservations", useProject().scope, { enabled });
  const { dialog, removal } = useDialog();
  if (list.items.length === 0) return null;
  return (
    <Section title="Reservations" description="Room that this cluster holds for future VMs.">
      <Table
        label="Reservations"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "VM", cell: (it) => it.name },
          { header: "Project", secondary: true, cell: (it) => it.project },
          { header: "Host", secondary: true, cell: (it) => it.host?.name },
          { header: "vCPUs", secondary: true, cell: (it) => it.usage.vcpus },
          { header: "Memory", secondary: true, cell: (it) => formatBytes(it.usage.memory) },
          { header: "Expires", cell: (it) => <Time at={it.expires_at} /> },
        ]}
        actions={({ id, name, project }) => [
          removal({
            kind: "reservation",
            name,
            needs: ["delete", "vms", project],
            consequence: "Other VMs may take its room.",
            run: () =>
              unwrap(
                api.DELETE("/api/v1/reservations/{reservation}", {
                  params: { path: { reservation: id }, query: { project } },
                }),
              ),
          }),
        ]}
      />
      {dialog}
    </Section>
  );
}

/** Shows one row for each cluster. VMs and costs are those of the selected projects. */
export function ClustersTab() {
  const clusters = useApi("/api/v1/federation/clusters", { query: useProject().scope }, POLL);
  const figure = { width: 100, align: "end", secondary: true } as const;
  return (
    <>
      <Loaded query={clusters}>
        {({ items }) => (
          <Table<Schema<"FederatedCluster">>
            label="Clusters"
            rows={items}
            rowKey={(it) => it.cluster}
            columns={[
              CLUSTER_COLUMN,
              { header: "Round trip", ...figure, cell: (it) => formatDuration(it.rtt_ms) },
              {
                header: "Hosts",
                ...figure,
                cell: ({ hosts }) => hosts && `${hosts.connected} of ${hosts.total}`,
              },
              ...resourceColumns((it: Schema<"FederatedCluster">) => it.hosts),
              { header: "VMs", width: 70, align: "end", cell: (it) => it.vms },
              { header: "Per month", ...figure, cell: (it) => Number(it.cost.monthly).toFixed(2) },
              { header: "30 days", ...figure, cell: (it) => Number(it.cost_30_days).toFixed(2) },
              { header: "Alerts", ...figure, width: 70, cell: (it) => it.alerts },
              AGE_COLUMN,
            ]}
          />
        )}
      </Loaded>
      <Reservations />
    </>
  );
}
