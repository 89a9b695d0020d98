// The dialogs that change a host.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { useNavigate } from "react-router";
import { api, type Schema, unwrap, withRefreshPaused } from "~/api";
import * as bounds from "~/api/bounds";
import { plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Badge,
  CheckboxField,
  ConfirmDialog,
  EmptyState,
  FormDialog,
  Loaded,
  Notice,
  NumberField,
  Table,
  TextField,
} from "~/ui";

/** Properties of every host dialog. */
export type HostDialogProps = { host: Schema<"HostView">; onClose: () => void };

const DRAIN_ACTIONS = {
  live: "Live migration",
  cold: "Copy disks",
  later: "Migrate later",
  stays: "Cannot move",
};

/** Stops the placement of new VMs on a host. */
export function CordonDialog({ host, onClose }: HostDialogProps) {
  const [reason, setReason] = useState("maintenance");
  const cordon = () =>
    unwrap(
      api.POST("/api/v1/hosts/{host}/cordon", {
        params: { path: { host: host.id } },
        body: { reason },
      }),
    );
  return (
    <FormDialog
      title={`Cordon ${host.name}`}
      submitLabel="Cordon"
      onSubmit={cordon}
      onClose={onClose}
    >
      <p>A cordoned host gets no new VMs. Its current VMs keep running.</p>
      <TextField label="Reason" name="/reason" required value={reason} onChange={setReason} />
    </FormDialog>
  );
}

/** Renames a host, and opens the list, because the host's own URL changes. */
export function RenameDialog({ host, onClose }: HostDialogProps) {
  const [name, setName] = useState(host.name);
  const navigate = useNavigate();
  async function rename() {
    await unwrap(
      api.POST("/api/v1/hosts/{host}/rename", {
        params: { path: { host: host.id } },
        body: { name },
      }),
    );
    await navigate(paths.hosts(), { replace: true });
  }
  return (
    <FormDialog
      title={`Rename ${host.name}`}
      submitLabel="Rename"
      onSubmit={() => withRefreshPaused(rename)}
      onClose={onClose}
    >
      <TextField label="Name" name="/name" required value={name} onChange={setName} />
    </FormDialog>
  );
}

function DrainPlan({ plan: { vms, volumes } }: { plan: Schema<"DrainPlan"> }) {
  const blocked = vms.filter((it) => it.action === "stays").length;
  return (
    <>
      <Table
        label="Drain plan"
        rows={vms}
        rowKey={(it) => it.vm.id}
        empty={<EmptyState title="No VMs to move" />}
        columns={[
          { header: "VM", width: 160, cell: (it) => it.vm.name },
          {
            header: "Action",
            width: 130,
            cell: (it) => (
              <Badge tone={it.action === "stays" ? "warn" : "neutral"}>
                {DRAIN_ACTIONS[it.action]}
              </Badge>
            ),
          },
          {
            header: "Destination or reason",
            cell: (it) => <span title={it.reason ?? undefined}>{it.to?.name ?? it.reason}</span>,
          },
        ]}
      />
      {blocked > 0 && (
        <Notice tone="warn" title={`${plural(blocked, "VM")} cannot move`}>
          The drain will move the others and then fail.
        </Notice>
      )}
      {volumes.length > 0 && (
        <Notice title="Detached volumes stay on the host">{volumes.join(", ")}</Notice>
      )}
    </>
  );
}

/** Shows where each VM would go, and starts the drain. */
export function DrainDialog({ host, onClose }: HostDialogProps) {
  const [reason, setReason] = useState(host.spec.cordon ?? "");
  const [parallel, setParallel] = useState<number>();
  const drain = (dry_run: boolean, body: Schema<"DrainHost">) =>
    unwrap(
      api.POST("/api/v1/hosts/{host}/drain", {
        params: { path: { host: host.id }, query: { dry_run } },
        body,
      }),
    );
  const plan = useQuery({
    queryKey: ["drain-plan", host.id],
    queryFn: () => drain(true, {}),
    gcTime: 0,
  });
  return (
    <FormDialog
      wide
      title={`Drain ${host.name}`}
      submitLabel="Drain"
      disabledReason={plan.isPending && "The plan is loading"}
      onSubmit={() => drain(false, { reason: reason || null, parallel })}
      onClose={onClose}
    >
      <p>A drain moves the VMs to other hosts. The host stays cordoned until you uncordon it.</p>
      <Loaded query={plan}>{(data) => "vms" in data && <DrainPlan plan={data} />}</Loaded>
      <TextField label="Reason" name="/reason" value={reason} onChange={setReason} />
      <NumberField
        label="Concurrent migrations"
        name="/parallel"
        placeholder="Automatic"
        {...bounds.DrainHost.parallel}
        value={parallel}
        onChange={setParallel}
      />
    </FormDialog>
  );
}

/** Declares that an unreachable host is powered off. */
export function ConfirmDownDialog({ host, onClose }: HostDialogProps) {
  const [all, setAll] = useState(false);
  const confirm = () =>
    unwrap(
      api.POST("/api/v1/hosts/{host}/confirm-down", {
        params: { path: { host: host.id } },
        body: { vms: all ? "all" : "protected" },
      }),
    );
  return (
    <ConfirmDialog
      title={`Confirm that ${host.name} is down`}
      confirmLabel="Confirm down"
      typed={host.name}
      onConfirm={confirm}
      onClose={onClose}
    >
      <p>
        Its high-availability VMs restart on other hosts, without the data that only this host has.
        Check that it is powered off, or those VMs will run twice.
      </p>
      <CheckboxField
        label="Also restart VMs without high availability"
        value={all}
        onChange={setAll}
      />
    </ConfirmDialog>
  );
}

/** Removes a host from the cluster. */
export function RemoveDialog({ host, onClose }: HostDialogProps) {
  const [lost, setLost] = useState(false);
  const navigate = useNavigate();
  async function remove() {
    await unwrap(
      api.DELETE("/api/v1/hosts/{host}", { params: { path: { host: host.id }, query: { lost } } }),
    );
    if (location.pathname !== paths.hosts()) navigate(paths.hosts());
  }
  return (
    <ConfirmDialog
      title={`Remove ${host.name}`}
      confirmLabel="Remove"
      typed={host.name}
      onConfirm={remove}
      onClose={onClose}
    >
      <p>The host leaves the cluster and needs a new join token to return.</p>
      {host.connectivity !== "connected" && (
        <CheckboxField
          label="The host and its disks are permanently lost"
          hint="High-availability VMs restart on other hosts. The others stay stopped."
          value={lost}
          onChange={setLost}
        />
      )}
    </ConfirmDialog>
  );
}
