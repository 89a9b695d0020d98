// The VMs of a site, and the hosts that would take them over.

import { Link } from "react-router";
import { type Schema, useList } from "~/api";
import { MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useVmActions } from "~/pages/vm/actions/useVmActions";
import { type Column, EmptyState, Section, StateBadge, Table } from "~/ui";
import { POLLING } from "./sites";
import { vmFailover } from "./survival";

const hostLink = (name?: string | null) =>
  name ? <Link to={paths.host(name)}>{name}</Link> : MISSING;

const COLUMNS: Column<Schema<"VmView">>[] = [
  { header: "Name", width: 140, cell: (it) => <Link to={paths.vm(it)}>{it.name}</Link> },
  { header: "State", width: 130, cell: (it) => <StateBadge state={it.state} /> },
  { header: "Project", width: 110, secondary: true, cell: (it) => it.project },
  { header: "Host", width: 140, secondary: true, cell: (it) => hostLink(it.host?.name) },
  { header: "Standby host", width: 140, secondary: true, cell: (it) => hostLink(it.standby) },
  { header: "If its host fails", secondary: true, cell: vmFailover },
];

/** Lists a site's VMs in all projects that the user may read. */
export function SiteVms({ site }: { site: string }) {
  const list = useList("/api/v1/vm-search", { site, all_projects: true }, POLLING);
  const { items, dialog } = useVmActions();
  return (
    <Section title="VMs">
      <Table
        label="VMs"
        list={list}
        rowKey={(it) => it.id}
        columns={COLUMNS}
        actions={items}
        empty={<EmptyState title="No VMs in this site" />}
      />
      {dialog}
    </Section>
  );
}
