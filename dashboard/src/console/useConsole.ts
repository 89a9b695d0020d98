// Loads a terminal or display on demand, and connects it whenever its VM runs.

import { useEffect, useRef, useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { type ConnectionState, type ConsoleScreen, keepConnected } from "./connection";

/** The consoles of a VM. */
export type ConsoleKind = "serial" | "vnc";

const CONNECTING: ConnectionState = { connected: false, text: "Connecting" };

/** Whether the VM has a VNC display. Only Linux guests have none by default. */
export function hasDisplay({ spec }: Schema<"VmView">): boolean {
  return spec.display ? spec.display === "vnc" : (spec.os ?? "linux") !== "linux";
}

/** Explains why the VM accepts no console connection now. */
function unavailableReason(vm: Schema<"VmView">): string | undefined {
  if (vm.migration?.phase === "switchover") return "the VM is migrating";
  if (vm.state === "unknown") return "the VM's host is unreachable";
  if (vm.state === "failed") return "the VM has failed";
  return ["running", "paused", "stopping"].includes(vm.state) ? undefined : `the VM is ${vm.state}`;
}

/** Shows a console in the element that gets `ref`. Mount the caller again to change `kind`. */
export function useConsole(vm: Schema<"VmView">, kind: ConsoleKind) {
  const ref = useRef<HTMLDivElement>(null);
  const [screen, setScreen] = useState<ConsoleScreen>();
  const [state, setState] = useState(CONNECTING);
  const [sizeCommand, setSizeCommand] = useState<string>();

  useEffect(() => {
    let mounted = true;
    let created: ConsoleScreen | undefined;
    (kind === "vnc" ? import("./vnc") : import("./serial")).then(
      ({ createScreen }) => {
        if (!mounted || !ref.current) return;
        created = createScreen(ref.current, setSizeCommand);
        setScreen(created);
      },
      () => setState({ connected: false, text: "Cannot load the console. Reload the page." }),
    );
    return () => {
      mounted = false;
      created?.dispose();
    };
  }, [kind]);

  const { id, project } = vm;
  const reason = unavailableReason(vm);
  const host = reason ? undefined : vm.host?.id;
  useEffect(() => {
    if (!screen || !host) return;
    const query = new URLSearchParams({ project });
    if (kind === "serial") query.set("history", "true");
    const stop = keepConnected({
      url: `${location.origin.replace("http", "ws")}/api/v1/vms/${id}/${kind}?${query}`,
      screen,
      onState: setState,
      // This request also renews the login cookie for the handshake.
      async check(guestClosed) {
        const params = { path: { vm: id }, query: { project } };
        const latest = await unwrap(api.GET("/api/v1/vms/{vm}", { params }));
        const reason = unavailableReason(latest);
        if (reason) throw new Error(reason);
        // The console closes before the host reports the end of a stop, restart or migration.
        if (guestClosed && latest.operation) throw new Error("an operation on the VM is finishing");
      },
    });
    return () => {
      stop();
      setState(CONNECTING);
    };
  }, [screen, host, id, project, kind]);

  useEffect(() => {
    // Reconnecting must not take the focus from a field or dialog.
    if (state.connected && !document.activeElement?.closest("dialog, input, select, [role=menu]"))
      screen?.focus();
  }, [screen, state.connected]);

  const shown = reason ? { connected: false, text: `Waiting: ${reason}` } : state;
  return { ref, screen, sizeCommand, ...shown };
}
