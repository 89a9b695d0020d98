// A table of VMs, each with the outcome of a failure of its host.

import { Link } from "react-router";
import type { Schema } from "~/api";
import { sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Table } from "~/ui";

/** Renders nothing if there are no `vms`. */
export function AffectedVms({ label, vms }: { label: string; vms: Schema<"AffectedVm">[] }) {
  if (vms.length === 0) return null;
  return (
    <Table
      wrapOnPhone
      label={label}
      rows={vms}
      rowKey={(vm) => `${vm.project}/${vm.name}`}
      columns={[
        { header: "VM", width: 160, cell: (vm) => <Link to={paths.vm(vm)}>{vm.name}</Link> },
        { header: "Project", width: 140, secondary: true, cell: (vm) => vm.project },
        { header: "Host", width: 140, secondary: true, cell: (vm) => vm.host },
        {
          header: "Outcome",
          cell: ({ to, reason }) =>
            reason ? <span title={reason}>{sentenceCase(reason)}</span> : `Restarts on ${to}`,
        },
      ]}
    />
  );
}
