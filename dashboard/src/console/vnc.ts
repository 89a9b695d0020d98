// The graphical console: a noVNC display that is scaled to its parent.

import RFB from "@novnc/novnc";
import type { ConsoleScreen } from "./connection";
import { keystrokes } from "./keys";

/** Pause between pasted characters. An emulated keyboard buffers only a few keys. */
const KEYSTROKE_MS = 40;
const PASTE_CHARACTERS_MAX = 4096;

/** Creates a display. Pasted text is typed, because guests have no clipboard that VNC can reach. */
export function createScreen(parent: HTMLElement): ConsoleScreen {
  let rfb: RFB | undefined;
  let queue: (readonly number[])[] = [];
  const typing = setInterval(() => {
    const keysyms = queue.shift() ?? [];
    for (const keysym of keysyms) rfb?.sendKey(keysym, null, true);
    for (const keysym of [...keysyms].reverse()) rfb?.sendKey(keysym, null, false);
  }, KEYSTROKE_MS);

  return {
    attach(socket, onReady) {
      rfb?.disconnect();
      const opened = new RFB(parent, socket, { shared: true });
      rfb = opened;
      // The rest of an interrupted paste could reach a different prompt.
      queue = [];
      opened.scaleViewport = true;
      opened.background = "transparent";
      opened.addEventListener("connect", onReady);
      opened.addEventListener("disconnect", () => {
        if (rfb === opened) rfb = undefined;
      });
      const canvas = parent.querySelector("canvas");
      canvas?.setAttribute("role", "application");
      canvas?.setAttribute("aria-label", "VM display");
      canvas?.setAttribute("tabindex", "0");
      // noVNC releases held keys only when the whole window loses the focus.
      canvas?.addEventListener("blur", () => {
        for (const code of ["ControlLeft", "ControlRight"])
          canvas.dispatchEvent(new KeyboardEvent("keyup", { key: "Control", code }));
      });
    },
    paste(text) {
      if (text.length > PASTE_CHARACTERS_MAX) {
        throw new Error(`Cannot type more than ${PASTE_CHARACTERS_MAX} characters at once.`);
      }
      queue.push(...keystrokes(text));
    },
    press(keysyms) {
      queue = [keysyms];
    },
    focus: () => rfb?.focus({ preventScroll: true }),
    dispose() {
      clearInterval(typing);
      rfb?.disconnect();
    },
  };
}
