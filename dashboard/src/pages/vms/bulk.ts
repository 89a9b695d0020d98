// The actions that apply to several VMs at once.

import { api, type Permission, type Schema, unwrap } from "~/api";
import { obstacle, type Vm } from "~/pages/vm/vm";

/** What the user enters in the confirmation dialog. */
export interface BulkOptions {
  keepDisks: boolean;
  setLabels: Record<string, string>;
  /** Label keys, separated by commas or spaces. */
  removeLabels: string;
}

/** An action that sends one request per VM. */
export interface BulkAction {
  label: "Start" | "Stop" | "Restart" | "Pause" | "Resume" | "Force off" | "Label" | "Delete";
  verb: Permission[0];
  description: string;
  danger?: boolean;
  /** Says why the action does not apply to a VM. */
  skipReason?: (vm: Vm) => string | undefined;
  send: (vm: Vm, options: BulkOptions) => Promise<unknown>;
}

const params = (vm: Vm) => ({ path: { vm: vm.id }, query: { project: vm.project } });
/** Skips a VM that refuses `action`, or that is in its resulting state already. */
const unless = (action: string, result?: "running" | "stopped" | "paused") => (vm: Vm) =>
  vm.state === result && vm.target === result ? result : obstacle(vm, action);
const post = (action: "start" | "pause" | "resume") => (vm: Vm) =>
  unwrap(api.POST(`/api/v1/vms/{vm}/${action}`, { params: params(vm) }));
const shutDown = (action: "stop" | "restart", mode: Schema<"StopChoice">) => (vm: Vm) =>
  unwrap(api.POST(`/api/v1/vms/{vm}/${action}`, { params: params(vm), body: { mode } }));

async function changeLabels(listed: Vm, { setLabels, removeLabels }: BulkOptions) {
  const vm = await unwrap(api.GET("/api/v1/vms/{vm}", { params: params(listed) }));
  const removed = removeLabels.split(/[\s,]+/);
  const kept = Object.entries(vm.labels).filter(([key]) => !removed.includes(key));
  const body = { ...vm.spec, labels: { ...Object.fromEntries(kept), ...setLabels } };
  const headers = { "If-Match": `"${vm.etag}"` };
  return unwrap(api.PUT("/api/v1/vms/{vm}/spec", { params: params(vm), headers, body }));
}

/** All bulk actions, the most common first. */
export const BULK_ACTIONS: BulkAction[] = [
  {
    label: "Start",
    verb: "write",
    description: "Each VM boots on its host.",
    skipReason: unless("start", "running"),
    send: post("start"),
  },
  {
    label: "Stop",
    verb: "write",
    description: "Each guest is asked to shut down, and is forced off after its stop timeout.",
    skipReason: unless("stop", "stopped"),
    send: shutDown("stop", "graceful"),
  },
  {
    label: "Restart",
    verb: "write",
    description: "All guests shut down at the same time and boot again.",
    skipReason: unless("restart"),
    send: shutDown("restart", "graceful"),
  },
  {
    label: "Pause",
    verb: "write",
    description: "The guests stop running but keep their memory.",
    skipReason: unless("pause", "paused"),
    send: post("pause"),
  },
  {
    label: "Resume",
    verb: "write",
    description: "The guests continue where they were paused.",
    skipReason: unless("resume"),
    send: post("resume"),
  },
  {
    label: "Label",
    verb: "write",
    description: "Labels that you do not name stay as they are.",
    skipReason: unless("edit"),
    send: changeLabels,
  },
  {
    label: "Force off",
    verb: "write",
    danger: true,
    description: "The guests lose all data that they have not written to disk.",
    skipReason: unless("force-stop", "stopped"),
    send: shutDown("stop", "force"),
  },
  {
    label: "Delete",
    verb: "delete",
    danger: true,
    description:
      "The VMs are deleted with their snapshots and, unless you keep them, their disks. They can be brought back only while they are in the trash.",
    skipReason: (vm) =>
      vm.spec.delete_protection ? "protected from deletion" : obstacle(vm, "delete"),
    send: (vm, { keepDisks }) =>
      unwrap(
        api.DELETE("/api/v1/vms/{vm}", {
          params: { path: { vm: vm.id }, query: { project: vm.project, keep_disks: keepDisks } },
        }),
      ),
  },
];
