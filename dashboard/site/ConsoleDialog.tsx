// A VM's serial console or display, through the agent.

import "~/console/console.css";
import { useEffect, useRef, useState } from "react";
import { type ConsoleScreen, keepConnected } from "~/console/connection";
import { CTRL_ALT_DEL } from "~/console/keys";
import { Button, Dialog, Segmented } from "~/ui";
import { consoleSocket, hasConsole, type LocalVm } from "./agent";

type Kind = "serial" | "vnc";

function Screen({ vm, kind }: { vm: LocalVm; kind: Kind }) {
  const ref = useRef<HTMLDivElement>(null);
  const [screen, setScreen] = useState<ConsoleScreen>();
  const [status, setStatus] = useState("Connecting");

  useEffect(() => {
    let mounted = true;
    let created: ConsoleScreen | undefined;
    (kind === "vnc" ? import("~/console/vnc") : import("~/console/serial")).then(
      ({ createScreen }) => {
        if (!mounted || !ref.current) return;
        created = createScreen(ref.current, () => {});
        setScreen(created);
      },
      () => setStatus("Cannot load the console. Reload the page."),
    );
    return () => {
      mounted = false;
      created?.dispose();
    };
  }, [kind]);

  const { id } = vm;
  const isUp = hasConsole(vm);
  useEffect(() => {
    if (!screen || !isUp) return;
    const stop = keepConnected({
      ...consoleSocket(id, kind),
      screen,
      check: async () => {},
      onState({ connected, text }) {
        setStatus(text);
        if (connected) screen.focus();
      },
    });
    return () => {
      stop();
      setStatus("Connecting");
    };
  }, [screen, isUp, id, kind]);

  return (
    <section className="console" aria-label="Console" style={{ height: "65dvh" }}>
      <div className="toolbar">
        <span role="status" className="console-status">
          {isUp ? status : `Waiting: the VM is ${vm.state}`}
        </span>
        {kind === "vnc" && (
          <Button onClick={() => screen?.press?.(CTRL_ALT_DEL)}>Ctrl-Alt-Del</Button>
        )}
      </div>
      <div className="console-screen">
        <div ref={ref} />
      </div>
    </section>
  );
}

/** Shows the display if the VM has one, and otherwise its serial console. */
export function ConsoleDialog({ vm, onClose }: { vm: LocalVm; onClose: () => void }) {
  const [kind, setKind] = useState<Kind>(vm.has_display ? "vnc" : "serial");
  return (
    <Dialog title={`Console of ${vm.name}`} wide onClose={onClose}>
      <Segmented<Kind>
        label="Console type"
        value={kind}
        onChange={setKind}
        options={[
          { value: "serial", label: "Serial" },
          { value: "vnc", label: "VNC", disabled: !vm.has_display },
        ]}
      />
      <Screen key={kind} vm={vm} kind={kind} />
    </Dialog>
  );
}
