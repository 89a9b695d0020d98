// Requests to the agent that serves this page. The types follow protocol/src/wire/local.rs.

import { ApiError, queryClient } from "~/api";
import { createStore } from "~/lib/store";

/** A VM of this host. */
export interface LocalVm {
  id: string;
  name: string;
  state: string;
  target: string;
  reason: string;
  has_display: boolean;
  /** The latest restore that was requested on this host since its agent started. */
  restore?: { percent: number; has_ended: boolean; error: string | null };
}

/** A backup as its repository describes it. */
export interface LocalBackup {
  id: string;
  repository: string;
  taken_at: string;
}

/** Another host of the site. */
export interface LocalPeer {
  name: string;
  address: string | null;
  is_answering: boolean;
  is_confirmed_down: boolean;
  /** The VMs that a takeover would start now. */
  standby_vms: string[];
  skipped_vms: { name: string; reason: string }[];
}

/** The host's connection to the control plane. */
export interface LocalUplink {
  state: string;
  explanation: string;
  down_for_ms: number | null;
  has_connected: boolean;
  clock: string;
  members: { address: string; state: string; detail: string }[];
}

/** The host's view of its site. */
export interface LocalSite {
  name: string;
  host: string;
  uplink: LocalUplink;
  is_hypervisor_ready: boolean;
  asks_peers: boolean;
  has_lease: boolean;
  peers: LocalPeer[];
}

const TIMEOUT_MS = 8000;

/** The credential, which is kept only in memory, or the reason why it was dropped. */
export const session = createStore<{ secret?: string; notice?: string }>({});

/** Forgets the credential and everything that was read with it. */
export function signOut(notice?: string) {
  session.set({ notice });
  queryClient.clear();
}

async function send<Result>(request: unknown, secret = session.get().secret): Promise<Result> {
  const response = await fetch("/api/request", {
    method: "POST",
    headers: { authorization: `Bearer ${secret}` },
    body: JSON.stringify(request),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    throw new ApiError(0, { detail: "this host does not answer" });
  });
  if (response.ok) return response.json();
  const error = await ApiError.from(response);
  if (response.status === 401 && session.get().secret) signOut(error.message);
  throw error;
}

/** Keeps the credential if the host accepts it. */
export async function signIn(text: string) {
  const secret = text.replace(/[^0-9a-z]/gi, "") || "-";
  await send("site", secret);
  session.set({ secret });
}

/** Reads the site and this host's VMs. */
export async function readHost() {
  const [{ site }, { vms }] = await Promise.all([
    send<{ site: LocalSite }>("site"),
    send<{ vms: LocalVm[] }>("list"),
  ]);
  return { site, vms };
}

/** Asks for a start. It returns before the VM runs. */
export const startVm = (vm: LocalVm) => send({ start: { vm: vm.id } });

/** Asks for a stop. It returns before the VM is off. */
export const stopVm = (vm: LocalVm, mode: "graceful" | "force") =>
  send({ stop: { vm: vm.id, how: { mode } } });

/** Lists the VM's backups, newest first, and the reasons why some may be missing. */
export async function listBackups(vm: LocalVm) {
  type Found = { backups: { items: LocalBackup[]; problems: string[] } };
  return (await send<Found>({ backups: { vm: vm.id } })).backups;
}

/** Asks for a restore in place. It returns before the disks are replaced. */
export const restoreBackup = (backup: LocalBackup) => send({ restore: { backup: backup.id } });

/** Declares a host to be off, and returns the names of the VMs that this host is starting. */
export async function takeOver(peer: LocalPeer): Promise<string[]> {
  const request = { "take-over": { host: peer.name } };
  return (await send<{ "taken-over": string[] }>(request))["taken-over"];
}

/** Whether the guest is in a state that has a console. */
export const hasConsole = (vm: LocalVm) => ["running", "paused", "stopping"].includes(vm.state);

/** The WebSocket of a console. The credential is a subprotocol, to keep it out of the URL. */
export const consoleSocket = (id: string, kind: "serial" | "vnc") => ({
  url: `${location.origin.replace("http", "ws")}/api/consoles/${id}/${kind}`,
  protocols: ["novacron", session.get().secret ?? "-"],
});
