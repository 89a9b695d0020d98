// A VM's console with its toolbar, for the VM page and for a separate window.

import "./console.css";
import { ClipboardPaste, Disc, ExternalLink, Lock, Maximize, Play } from "lucide-react";
import { type KeyboardEvent, useRef, useState } from "react";
import { api, type Schema, unwrap, useAction, usePermissions } from "~/api";
import { paths } from "~/lib/paths";
import { Badge, Button, EmptyState, Menu, Segmented, Spinner, toast } from "~/ui";
import { CdDialog } from "./CdDialog";
import { COMBINATIONS, CTRL_ALT_DEL } from "./keys";
import { PasteDialog } from "./PasteDialog";
import { type ConsoleKind, hasDisplay, useConsole } from "./useConsole";

interface ViewProps {
  vm: Schema<"VmView">;
  onKindChange: (kind: ConsoleKind) => void;
  /** Whether the console already has its own window. */
  poppedOut?: boolean;
}

/** Shows the VNC display if the VM has one, unless `wanted` is "serial". */
export function ConsoleView({ wanted, ...props }: ViewProps & { wanted?: string }) {
  const { denial, isPending } = usePermissions(props.vm.project);
  const denied = denial("connect", "vms", props.vm.site);
  if (denied && isPending) return <Spinner />;
  if (denied)
    return (
      <EmptyState icon={Lock} title="You cannot open this console">
        {denied}
      </EmptyState>
    );
  const kind = wanted !== "serial" && hasDisplay(props.vm) ? "vnc" : "serial";
  return <OpenConsole key={`${props.vm.id}/${kind}`} kind={kind} {...props} />;
}

function OpenConsole({ vm, kind, onKindChange, poppedOut }: ViewProps & { kind: ConsoleKind }) {
  const { ref, screen, sizeCommand, connected, text } = useConsole(vm, kind);
  const frame = useRef<HTMLElement>(null);
  const [dialog, setDialog] = useState<"paste" | "cd">();
  const offline = !connected && "The console is not connected";
  const write = ["write", "vms", vm.project] as const;
  const params = { path: { vm: vm.id }, query: { project: vm.project } };
  const start = useAction(() => unwrap(api.POST("/api/v1/vms/{vm}/start", { params })));

  function press(keysyms: readonly number[]) {
    screen?.press?.(keysyms);
    screen?.focus();
  }
  function closeDialog() {
    setDialog(undefined);
    // A closing dialog first returns the focus to its button.
    requestAnimationFrame(() => screen?.focus());
  }
  function popOut() {
    const url = paths.consoleWindow({ project: vm.project, name: vm.id }, kind);
    if (!window.open(url, `${vm.id}-${kind}`, "popup,width=1100,height=860"))
      toast("Cannot open the console window: the browser blocks pop-ups", "danger");
  }
  function toggleFullScreen() {
    if (document.fullscreenElement) document.exitFullscreen();
    else frame.current?.requestFullscreen();
    screen?.focus();
  }
  // The guest receives Tab, so keyboard users need another way out.
  function releaseKeyboard(event: KeyboardEvent) {
    if (!event.ctrlKey || event.altKey || event.code !== "BracketRight") return;
    event.preventDefault();
    event.stopPropagation();
    frame.current?.querySelector("button")?.focus();
  }

  return (
    <section ref={frame} className="console" aria-label="Console" data-fill>
      <div className="toolbar">
        <Segmented<ConsoleKind>
          label="Console type"
          value={kind}
          onChange={onKindChange}
          options={[
            { value: "serial", label: "Serial" },
            { value: "vnc", label: "VNC", disabled: !hasDisplay(vm) },
          ]}
        />
        <span role="status" className="console-status">
          {connected ? <Badge tone="ok">{text}</Badge> : text}
        </span>
        {poppedOut && vm.state === "stopped" && (
          <Button icon={Play} needs={write} busy={start.isPending} onClick={() => start.mutate()}>
            Start
          </Button>
        )}
        <Button icon={ClipboardPaste} disabledReason={offline} onClick={() => setDialog("paste")}>
          Paste
        </Button>
        {kind === "vnc" && (
          <>
            <Button disabledReason={offline} onClick={() => press(CTRL_ALT_DEL)}>
              Ctrl-Alt-Del
            </Button>
            <Menu
              label="Keys"
              disabledReason={offline}
              items={COMBINATIONS.map(({ label, keysyms }) => ({
                label,
                onSelect: () => press(keysyms),
              }))}
            >
              Keys
            </Menu>
          </>
        )}
        <Button icon={Disc} needs={write} onClick={() => setDialog("cd")}>
          Change CD
        </Button>
        {!poppedOut && (
          <Button iconOnly icon={ExternalLink} onClick={popOut}>
            Pop out
          </Button>
        )}
        {document.fullscreenEnabled && (
          <Button iconOnly icon={Maximize} onClick={toggleFullScreen}>
            Full screen
          </Button>
        )}
      </div>
      <div className="console-screen">
        <div ref={ref} onKeyDownCapture={releaseKeyboard} />
      </div>
      <p className="muted small">
        {vm.state === "paused" && "The VM is paused and does not respond. "}
        Ctrl-] releases the keyboard.
        {sizeCommand && (
          <>
            {" "}
            To give the guest this terminal size, run <code>{sizeCommand}</code>.
          </>
        )}
        {!hasDisplay(vm) && " For VNC, edit the VM and add a display."}
      </p>
      {dialog === "paste" && screen && (
        <PasteDialog screen={screen} disabledReason={offline} onClose={closeDialog} />
      )}
      {dialog === "cd" && <CdDialog vm={vm} onClose={closeDialog} />}
    </section>
  );
}
