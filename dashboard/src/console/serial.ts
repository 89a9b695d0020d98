// The serial console: an xterm.js terminal that fills its parent.

import "@xterm/xterm/css/xterm.css";
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import type { ConsoleScreen } from "./connection";
import { openTerminal } from "./xtermStyles";

/** Input is split into messages of this size, well below the API's limit. */
const MESSAGE_BYTES = 16 * 1024;

/** Creates a terminal. The first message of each socket must be the console's history. */
export function createScreen(parent: HTMLElement, onSize: (size: string) => void): ConsoleScreen {
  const terminal = new Terminal({
    fontFamily: 'ui-monospace, "DejaVu Sans Mono", Menlo, Consolas, monospace',
    fontSize: 14,
    scrollback: 10_000,
    minimumContrastRatio: 4.5,
    // Guests print invalid sequences, which xterm.js would log as errors.
    logLevel: "off",
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  const removeStyles = openTerminal(terminal, parent);
  const observer = new ResizeObserver(() => {
    fit.fit();
    onSize(`stty rows ${terminal.rows} cols ${terminal.cols}`);
  });
  observer.observe(parent);

  let socket: WebSocket | undefined;
  let replaying = false;
  function send(bytes: Uint8Array<ArrayBuffer>) {
    for (
      let at = 0;
      at < bytes.length && socket?.readyState === WebSocket.OPEN;
      at += MESSAGE_BYTES
    ) {
      socket.send(bytes.subarray(at, at + MESSAGE_BYTES));
    }
  }
  terminal.onData((text) => {
    // The history can contain old queries, such as for the cursor position. Answers to them would
    // appear as input at the guest's prompt.
    if (!(replaying && text.startsWith("\x1b"))) send(new TextEncoder().encode(text));
  });
  terminal.onBinary((text) => send(Uint8Array.from(text, (it) => it.charCodeAt(0))));

  return {
    attach(opened, onReady) {
      socket = opened;
      let isHistory = true;
      opened.addEventListener("message", ({ data }: MessageEvent<ArrayBuffer>) => {
        if (!isHistory) {
          terminal.write(new Uint8Array(data));
          return;
        }
        isHistory = false;
        replaying = true;
        // After a reconnection, the history repeats what the terminal already shows.
        if (data.byteLength > 0) terminal.reset();
        terminal.write(new Uint8Array(data), () => (replaying = false));
        onReady();
      });
    },
    paste: (text) => terminal.paste(text),
    focus: () => terminal.focus(),
    dispose() {
      observer.disconnect();
      terminal.dispose();
      removeStyles();
    },
  };
}
