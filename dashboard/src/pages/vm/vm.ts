// Types and helpers shared by the VM page and its dialogs.

import type { Schema } from "~/api";
import { toast } from "~/ui";

/** A VM as the API returns it. */
export type Vm = Schema<"VmView">;

/** Properties of a dialog that acts on one VM. */
export interface VmDialogProps {
  vm: Vm;
  onClose: () => void;
}

/** Addresses a VM by its id, so that a request never reaches another VM that took its name. */
export function vmParams<const Query extends object = object>(vm: Vm, query = {} as Query) {
  return { path: { vm: vm.id }, query: { project: vm.project, ...query } };
}

/** Whether the VM has a QEMU process. */
export const isActive = (vm: Vm) => ["running", "paused", "stopping"].includes(vm.state);

/** Shows the warnings of an accepted request as notifications. */
export function showWarnings({ warnings = [] }: { warnings?: string[] }) {
  for (const warning of warnings) toast(warning, "warn");
}

/** What the VM is doing, such as "migrating", if the API does not allow `action` now. */
export function obstacle(vm: Vm, action: string) {
  if (vm.allowed_actions?.includes(action)) return undefined;
  return vm.activities?.[0]?.replaceAll("-", " ") ?? vm.state;
}
