// The actions on one VM, for its page and for the rows of VM lists.

import {
  ArrowRightLeft,
  CircleStop,
  Copy,
  Cpu,
  Disc3,
  Download,
  Globe,
  Pause,
  Pencil,
  Play,
  RotateCw,
  Terminal,
  TextCursorInput,
  Trash2,
  Zap,
} from "lucide-react";
import { type ComponentType, useState } from "react";
import { api, unwrap, useAction } from "~/api";
import { paths } from "~/lib/paths";
import { PeerMigrationDialog } from "~/pages/federation/transfers";
import type { MenuItem } from "~/ui";
import { MigrateDialog } from "../migration/MigrateDialog";
import { isActive, obstacle, showWarnings, type Vm, type VmDialogProps, vmParams } from "../vm";
import {
  CloneDialog,
  DeleteDialog,
  ExportDialog,
  RebuildDialog,
  RenameDialog,
  RepinDialog,
} from "./dialogs";
import { ResetDialog, RestartDialog, StopDialog } from "./power";

/** An action on a VM. The VM's page shows a `prominent` one as a button. */
export type VmAction = MenuItem & { prominent?: boolean };

/** Returns `items`, which lists the actions that suit a VM's state, and the `dialog` to render. */
export function useVmActions() {
  const [open, setOpen] = useState<{ vm: Vm; Dialog: ComponentType<VmDialogProps> }>();
  const power = useAction(
    ({ vm, verb }: { vm: Vm; verb: "start" | "pause" | "resume" }) =>
      unwrap(api.POST(`/api/v1/vms/{vm}/${verb}`, { params: vmParams(vm) })),
    { onSuccess: showWarnings },
  );

  function items(vm: Vm): VmAction[] {
    const ask = (Dialog: ComponentType<VmDialogProps>) => () => setOpen({ vm, Dialog });
    const send = (verb: "start" | "pause" | "resume") => () => power.mutate({ vm, verb });
    const running = vm.state === "running";
    const startable = vm.target === "stopped" || vm.state === "stopped" || vm.state === "failed";
    const stoppable = vm.target !== "stopped" || isActive(vm);
    const unplaced = !vm.host && "The VM has no host yet";
    const refusal = (action: string) => {
      const cause = obstacle(vm, action);
      return cause && `Not possible while the VM is ${cause}`;
    };
    const connect = ["connect", "vms", vm.project] as const;
    const operate = ["write", "vms", vm.project, vm.site] as const;
    const actions: (VmAction | false)[] = [
      startable && {
        label: "Start",
        icon: Play,
        prominent: true,
        onSelect: send("start"),
        needs: operate,
        disabledReason: refusal("start"),
      },
      vm.state === "paused" && {
        label: "Resume",
        icon: Play,
        prominent: true,
        onSelect: send("resume"),
        needs: operate,
        disabledReason: refusal("resume"),
      },
      stoppable && {
        label: "Stop",
        icon: CircleStop,
        prominent: true,
        onSelect: ask(StopDialog),
        needs: operate,
        disabledReason: refusal("force-stop"),
      },
      running && {
        label: "Restart",
        icon: RotateCw,
        onSelect: ask(RestartDialog),
        needs: operate,
        disabledReason: refusal("restart"),
      },
      running && {
        label: "Pause",
        icon: Pause,
        onSelect: send("pause"),
        needs: operate,
        disabledReason: refusal("pause"),
      },
      running && {
        label: "Reset",
        icon: Zap,
        onSelect: ask(ResetDialog),
        needs: operate,
        disabledReason: refusal("reset"),
      },
      {
        label: "Open console",
        icon: Terminal,
        to: paths.vm(vm, "console"),
        needs: ["connect", "vms", vm.project, vm.site],
      },
      {
        label: "Migrate",
        icon: ArrowRightLeft,
        prominent: true,
        onSelect: ask(MigrateDialog),
        needs: operate,
        disabledReason: refusal("migrate"),
      },
      {
        label: "Move to a peer",
        icon: Globe,
        onSelect: ask(PeerMigrationDialog),
        disabledReason: refusal("migrate-to-peer"),
      },
      {
        label: "Edit",
        icon: Pencil,
        prominent: true,
        to: paths.vmEdit(vm),
        needs: operate,
        disabledReason: refusal("edit"),
      },
      {
        label: "Rename",
        icon: TextCursorInput,
        onSelect: ask(RenameDialog),
        disabledReason: refusal("rename"),
      },
      { label: "Clone", icon: Copy, onSelect: ask(CloneDialog), disabledReason: refusal("clone") },
      {
        label: "Rebuild",
        icon: Disc3,
        onSelect: ask(RebuildDialog),
        needs: ["delete", "vms", vm.project],
        disabledReason: refusal("rebuild"),
      },
      {
        label: "Export disks",
        icon: Download,
        onSelect: ask(ExportDialog),
        needs: connect,
        disabledReason: unplaced,
      },
      {
        label: "Update CPU and machine type",
        icon: Cpu,
        onSelect: ask(RepinDialog),
        disabledReason: refusal("repin"),
      },
      {
        label: "Delete",
        icon: Trash2,
        danger: true,
        onSelect: ask(DeleteDialog),
        needs: ["delete", "vms", vm.project],
        disabledReason: vm.spec.delete_protection
          ? "Edit the VM to turn off delete protection"
          : refusal("delete"),
      },
    ];
    return actions
      .filter((action) => action !== false)
      .map((action) => ({
        needs: ["write", "vms", vm.project],
        ...action,
        disabledReason: vm.target === "absent" ? "The VM is being deleted" : action.disabledReason,
      }));
  }

  return { items, dialog: open && <open.Dialog vm={open.vm} onClose={() => setOpen(undefined)} /> };
}
