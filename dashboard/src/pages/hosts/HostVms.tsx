// The VMs on a host.

import { Link } from "react-router";
import { type Schema, useList } from "~/api";
import { formatBytes, MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useVmActions } from "~/pages/vm/actions/useVmActions";
import { EmptyState, StateBadge, Table } from "~/ui";

/** Lists a host's VMs in all projects that the user may read. */
export function HostVms({ host }: { host: Schema<"HostView"> }) {
  const list = useList("/api/v1/vms", { host: host.name, all_projects: true });
  const { items, dialog } = useVmActions();
  return (
    <>
      <Table
        fill
        label="VMs"
        list={list}
        rowKey={(it) => it.id}
        actions={items}
        empty={<EmptyState title="No VMs on this host" />}
        columns={[
          {
            header: "Name",
            sortBy: (it) => it.name,
            cell: (it) => <Link to={paths.vm(it)}>{it.name}</Link>,
          },
          {
            header: "State",
            cell: (it) =>
              it.migration ? (
                <StateBadge tone="info" state={`migrating to ${it.migration.to.name}`} />
              ) : (
                <StateBadge state={it.state} />
              ),
          },
          { header: "Project", secondary: true, cell: (it) => it.project },
          {
            header: "IP addresses",
            secondary: true,
            cell: (it) => it.addresses?.join(", ") || MISSING,
          },
          {
            header: "Memory",
            width: 110,
            align: "end",
            secondary: true,
            cell: (it) => formatBytes(it.spec.memory),
          },
        ]}
      />
      {dialog}
    </>
  );
}
