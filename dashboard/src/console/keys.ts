// Key combinations for a VNC display, as X11 keysyms (RFC 6143, section 7.5.4).

const TAB = 0xff09;
const ENTER = 0xff0d;
const F1 = 0xffbe;
const SHIFT = 0xffe1;
const CONTROL = 0xffe3;
const ALT = 0xffe9;
const SUPER = 0xffeb;
const DELETE = 0xffff;

/** Reboots most guests, and opens the login screen of Windows. */
export const CTRL_ALT_DEL = [CONTROL, ALT, DELETE];

/** Other combinations that the user's own system would intercept. */
export const COMBINATIONS = [
  { label: "Alt-Tab", keysyms: [ALT, TAB] },
  { label: "Windows key", keysyms: [SUPER] },
  ...[1, 2, 3, 7].map((n) => ({ label: `Ctrl-Alt-F${n}`, keysyms: [CONTROL, ALT, F1 + n - 1] })),
];

/** Returns the combinations that type `text` on a US keyboard. Throws if it lacks a character. */
export function keystrokes(text: string): number[][] {
  return Array.from(text.replace(/\r\n?/g, "\n"), (character) => {
    if (character === "\n") return [ENTER];
    if (character === "\t") return [TAB];
    if (!/[ -~]/.test(character)) {
      throw new Error(`Cannot type ${JSON.stringify(character)}: a US keyboard has no such key.`);
    }
    const keysym = character.charCodeAt(0);
    // QEMU maps a keysym to a key, but does not press Shift for it.
    return /[A-Z~!@#$%^&*()_+{}|:"<>?]/.test(character) ? [SHIFT, keysym] : [keysym];
  });
}
