// The hosts of a site, and the voters on their leases.

import { Link } from "react-router";
import type { Schema } from "~/api";
import { MISSING, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Badge, Button, type Column, EmptyState, Section, StateBadge, Table } from "~/ui";
import type { Site } from "./sites";

const COLUMNS: Column<Schema<"SiteHost">>[] = [
  { header: "Name", width: 140, cell: (it) => <Link to={paths.host(it.name)}>{it.name}</Link> },
  {
    header: "State",
    width: 200,
    cell: (it) => (
      <span className="row">
        <StateBadge state={it.connectivity} />
        {it.is_witness && <Badge>witness</Badge>}
      </span>
    ),
  },
  { header: "VMs", width: 64, align: "end", secondary: true, cell: (it) => it.vms },
  { header: "HA VMs", width: 84, align: "end", secondary: true, cell: (it) => it.ha_vms },
  { header: "Voter", width: 70, secondary: true, cell: (it) => (it.is_voter ? "yes" : "no") },
  {
    header: "Voters on its lease",
    width: 220,
    secondary: true,
    cell: ({ voters, has_witness }) =>
      [...voters, ...(has_witness ? ["control plane"] : [])].join(", ") || MISSING,
  },
  { header: "Problem", cell: (it) => (it.problem ? sentenceCase(it.problem) : MISSING) },
];

/** Lists the hosts that the site's status names, those with a problem first. */
export function SiteHosts({ site: { name, status } }: { site: Site }) {
  return (
    <Section
      title="Hosts"
      actions={
        status.hosts.length < status.host_count && (
          <Button small to={`${paths.hosts()}?${new URLSearchParams({ site: name })}`}>
            Show all {plural(status.host_count, "host")}
          </Button>
        )
      }
    >
      <Table
        wrapOnPhone
        label="Hosts"
        rows={status.hosts}
        rowKey={(it) => it.name}
        columns={COLUMNS}
        empty={
          <EmptyState title="No hosts yet">
            Choose Add host to get the command that joins a machine to this site.
          </EmptyState>
        }
      />
    </Section>
  );
}
