// The capacity that is reserved for failover, and what-if simulations.

import { Link } from "react-router";
import { type Schema, useApi } from "~/api";
import { formatBytes, plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Loaded, Notice, Section, Table } from "~/ui";
import { AffectedVms } from "./AffectedVms";
import { WhatIf } from "./WhatIf";

function Reservations({ reserved, unreserved, hosts, unreserved_vms }: Schema<"FailoverCapacity">) {
  if (reserved + unreserved === 0)
    return (
      <p className="muted">
        Nothing is reserved. There are no HA VMs, or N+1 is off in the policy named default.
      </p>
    );
  return (
    <div className="stack">
      <Notice
        tone={unreserved ? "warn" : "ok"}
        title={`Capacity is reserved for ${reserved} of ${plural(reserved + unreserved, "HA VM")}`}
      />
      <AffectedVms label="VMs without a standby host" vms={unreserved_vms} />
      {hosts.length > 0 && (
        <Table
          label="Standby hosts"
          rows={hosts}
          rowKey={(it) => it.host}
          columns={[
            {
              header: "Standby host",
              cell: (it) => <Link to={paths.host(it.host)}>{it.host}</Link>,
            },
            { header: "VMs", align: "end", secondary: true, cell: (it) => it.vms },
            { header: "CPUs", align: "end", cell: (it) => it.cpus },
            { header: "Memory", align: "end", cell: (it) => formatBytes(it.memory) },
            { header: "Disk", align: "end", secondary: true, cell: (it) => formatBytes(it.disk) },
          ]}
        />
      )}
    </div>
  );
}

/** Needs the permissions to read hosts and the VMs of all projects. */
export function CapacityTab() {
  const capacity = useApi("/api/v1/failover-capacity");
  return (
    <>
      <Section
        title="Failover capacity (N+1)"
        description="Resources that hosts keep free to restart the HA VMs of any one failed host."
      >
        <Loaded query={capacity}>{(data) => <Reservations {...data} />}</Loaded>
      </Section>
      <WhatIf />
    </>
  );
}
