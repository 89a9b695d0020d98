// The VMs, hosts and alerts of all clusters.

import { Link } from "react-router";
import {
  api,
  type Schema,
  unwrap,
  useAction,
  useApi,
  useList,
  useProject,
  waitForOperation,
} from "~/api";
import { formatBytes, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { useDialog } from "~/pages/access/shared";
import {
  ConfirmDialog,
  EmptyState,
  Labels,
  Loaded,
  type MenuItem,
  SearchInput,
  StateBadge,
  Table,
  Time,
  toast,
} from "~/ui";
import { AGE_COLUMN, CLUSTER_COLUMN, POLL, resourceColumns } from "./shared";

type Vm = Schema<"FederatedVm">;
type Host = Schema<"FederatedHost">;
type PowerVerb = "start" | "stop" | "restart";

/** Sends a request to the VM's own cluster, and waits for its operation there. */
async function changePower({ vm, verb }: { vm: Vm; verb: PowerVerb }) {
  const cluster = vm.local ? undefined : vm.cluster;
  const params = { path: { vm: vm.id }, query: { project: vm.project, cluster } };
  const { operation } = await unwrap(
    verb === "start"
      ? api.POST("/api/v1/vms/{vm}/start", { params })
      : api.POST(`/api/v1/vms/{vm}/${verb}`, { params, body: {} }),
  );
  await waitForOperation(operation, cluster);
  toast(`${sentenceCase(verb)} of ${vm.name} in ${vm.cluster} is done`);
}

/** Lists the VMs of all clusters, and starts and stops them. */
export function VmsTab() {
  const [prefix, setPrefix] = useUrlState("name");
  const { scope, selected } = useProject();
  const list = useList("/api/v1/federation/vms", { ...scope, name_prefix: prefix }, POLL);
  const { dialog, open, close } = useDialog();
  const power = useAction(changePower);
  function action(vm: Vm, verb: PowerVerb): MenuItem {
    const label = sentenceCase(verb);
    const send = () => power.mutate({ vm, verb });
    const confirmation = (
      <ConfirmDialog
        title={`${label} ${vm.name} in ${vm.cluster}`}
        confirmLabel={label}
        danger={false}
        onConfirm={send}
        onClose={close}
      >
        The guest is asked to shut down, and is powered off after its stop timeout.
      </ConfirmDialog>
    );
    return {
      label,
      needs: ["write", "vms", vm.project],
      disabledReason: !vm.reachable && "Its cluster is unreachable",
      onSelect: verb === "start" ? send : () => open(confirmation),
    };
  }
  return (
    <>
      <div className="toolbar">
        <SearchInput label="Name starts with" value={prefix} onChange={setPrefix} />
      </div>
      <Table<Vm>
        fill
        label="VMs of all clusters"
        list={list}
        rowKey={(it) => `${it.cluster}/${it.id}`}
        empty={<EmptyState title="No VMs" />}
        actions={(vm) => [
          vm.state !== "running" && action(vm, "start"),
          vm.state !== "stopped" && action(vm, "stop"),
          vm.state === "running" && action(vm, "restart"),
        ]}
        columns={[
          {
            header: "Name",
            cell: (it) => (it.local ? <Link to={paths.vm(it)}>{it.name}</Link> : it.name),
            sortBy: (it) => it.name,
          },
          CLUSTER_COLUMN,
          !selected && { header: "Project", secondary: true, cell: (it) => it.project },
          { header: "State", width: 120, cell: (it) => <StateBadge state={it.state} /> },
          { header: "Host", secondary: true, cell: (it) => it.host },
          { header: "vCPUs", width: 80, align: "end", secondary: true, cell: (it) => it.cpus },
          {
            header: "Memory",
            width: 100,
            align: "end",
            secondary: true,
            cell: (it) => formatBytes(it.memory),
          },
          AGE_COLUMN,
        ]}
      />
      {dialog}
    </>
  );
}

/** Lists the hosts of this cluster and of the peers that share theirs. */
export function HostsTab() {
  const list = useList("/api/v1/federation/hosts", {}, POLL);
  return (
    <Table<Host>
      fill
      label="Hosts of all clusters"
      list={list}
      rowKey={(it) => `${it.cluster}/${it.id}`}
      empty={<EmptyState title="No hosts" />}
      columns={[
        {
          header: "Name",
          cell: (it) => (it.local ? <Link to={paths.host(it.name)}>{it.name}</Link> : it.name),
          sortBy: (it) => it.name,
        },
        CLUSTER_COLUMN,
        {
          header: "State",
          cell: (it) => (
            <span className="row">
              <StateBadge state={it.connectivity} />
              {it.cordoned && <StateBadge state="cordoned" />}
            </span>
          ),
        },
        { header: "VMs", width: 70, align: "end", secondary: true, cell: (it) => it.vms },
        ...resourceColumns((it: Host) => it),
        AGE_COLUMN,
      ]}
    />
  );
}

/** Lists the firing alerts of all clusters. */
export function AlertsTab() {
  const alerts = useApi("/api/v1/federation/alerts", {}, POLL);
  return (
    <Loaded query={alerts}>
      {({ items }) => (
        <Table<Schema<"FederatedAlert">>
          fill
          wrapOnPhone
          label="Alerts of all clusters"
          rows={items}
          rowKey={(it) => JSON.stringify([it.cluster, it.rule, it.labels])}
          empty={<EmptyState title="No alerts are firing" />}
          columns={[
            {
              header: "Severity",
              width: 110,
              cell: (it) => <StateBadge state={it.silenced ? "silenced" : it.severity} />,
            },
            { ...CLUSTER_COLUMN, width: 120 },
            { header: "Summary", cell: (it) => <span title={it.summary}>{it.summary}</span> },
            {
              header: "Subject",
              secondary: true,
              cell: ({ labels: { vm_id: _, ...labels } }) => <Labels labels={labels} />,
            },
            {
              header: "Started",
              width: 110,
              secondary: true,
              cell: (it) => <Time at={it.started_at} />,
            },
            AGE_COLUMN,
          ]}
        />
      )}
    </Loaded>
  );
}
