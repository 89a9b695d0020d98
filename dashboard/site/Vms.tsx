// The VMs of this host, with their power buttons and consoles.

import { useState } from "react";
import { useAction } from "~/api";
import { usePhoneLayout } from "~/lib/hooks";
import { Button, ConfirmDialog, Notice, Section, StateBadge, Table, toast } from "~/ui";
import { hasConsole, type LocalSite, type LocalVm, startVm, stopVm } from "./agent";
import { ConsoleDialog } from "./ConsoleDialog";
import { RestoreDialog } from "./RestoreDialog";

const isRestoring = (vm: LocalVm) => vm.restore?.has_ended === false;
const mayRestore = (vm: LocalVm) =>
  vm.target === "stopped" && vm.state === "stopped" && !isRestoring(vm);

function note({ restore, reason, state }: LocalVm) {
  if (!restore) return reason;
  if (!restore.has_ended) return `Restoring a backup: ${restore.percent}%`;
  if (restore.error) return reason || `The last restore failed: ${restore.error}`;
  return reason || (state === "stopped" ? "The last restore succeeded" : "");
}

function StopDialog({ vm, onClose }: { vm: LocalVm; onClose: () => void }) {
  // A guest that was already asked to shut down can only be forced.
  const isForced = vm.target === "stopped";
  const verb = isForced ? "Force off" : "Stop";
  async function stop() {
    await stopVm(vm, isForced ? "force" : "graceful");
    toast(`Asked the host to stop ${vm.name}`);
  }
  return (
    <ConfirmDialog
      title={`${verb} ${vm.name}`}
      confirmLabel={verb}
      onConfirm={stop}
      onClose={onClose}
    >
      {isForced
        ? "This is like pulling the plug. Unsaved data is lost."
        : "The guest is asked to shut down, and is forced off if it takes too long."}
    </ConfirmDialog>
  );
}

/** Lists the VMs. Their states are unknown while the hypervisor does not answer. */
export function Vms({ site, vms }: { site: LocalSite; vms: LocalVm[] }) {
  const [stopping, setStopping] = useState<LocalVm>();
  const [restoring, setRestoring] = useState<LocalVm>();
  const [viewedId, setViewedId] = useState<string>();
  const viewed = vms.find((vm) => vm.id === viewedId);
  const phone = usePhoneLayout();
  const start = useAction(startVm, {
    onSuccess: (_, vm) => toast(`Asked the host to start ${vm.name}`),
  });
  const buttons = (vm: LocalVm) => (
    <div className="row">
      {hasConsole(vm) && (
        <Button small aria-label={`Console of ${vm.name}`} onClick={() => setViewedId(vm.id)}>
          Console
        </Button>
      )}
      {vm.target !== "running" && (
        <Button small aria-label={`Start ${vm.name}`} onClick={() => start.mutate(vm)}>
          Start
        </Button>
      )}
      {mayRestore(vm) && (
        <Button small aria-label={`Restore ${vm.name}`} onClick={() => setRestoring(vm)}>
          Restore
        </Button>
      )}
      {(vm.target !== "stopped" || vm.state !== "stopped") && (
        <Button small onClick={() => setStopping(vm)}>
          {vm.target === "stopped" ? "Force off" : "Stop"}
          <span className="visually-hidden"> {vm.name}</span>
        </Button>
      )}
    </div>
  );
  return (
    <Section title="VMs on this host">
      {!site.is_hypervisor_ready && (
        <Notice tone="warn" title="The hypervisor does not answer">
          VMs may still be running. A start or stop takes effect when it answers again.
        </Notice>
      )}
      {!site.has_lease && (
        <Notice tone="warn" title="This host has no lease">
          It keeps its HA VMs off, because another host may be running them.
        </Notice>
      )}
      <Table
        label="VMs"
        rows={vms.filter((vm) => vm.target !== "absent")}
        rowKey={(vm) => vm.id}
        empty="This host has no VMs"
        wrapOnPhone
        columns={[
          { header: "Name", cell: (vm) => vm.name },
          {
            header: "State",
            width: 110,
            cell: (vm) => <StateBadge state={site.is_hypervisor_ready ? vm.state : "unknown"} />,
          },
          { header: "Should be", width: 110, secondary: true, cell: (vm) => vm.target },
          { header: "Note", secondary: !vms.some((vm) => vm.restore), cell: note },
          { header: "Actions", width: phone ? undefined : 200, cell: buttons },
        ]}
      />
      {stopping && <StopDialog vm={stopping} onClose={() => setStopping(undefined)} />}
      {restoring && <RestoreDialog vm={restoring} onClose={() => setRestoring(undefined)} />}
      {viewed && <ConsoleDialog vm={viewed} onClose={() => setViewedId(undefined)} />}
    </Section>
  );
}
