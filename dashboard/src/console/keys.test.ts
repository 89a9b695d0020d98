// Tests of typing text on a VNC display.

import { expect, test } from "vitest";
import { keystrokes } from "./keys";

test("symbols need Shift, and a Windows line ending is one Enter", () => {
  expect(keystrokes("a$\r\n")).toEqual([[0x61], [0xffe1, 0x24], [0xff0d]]);
});

test("text is refused rather than typed with characters missing", () => {
  expect(() => keystrokes("rm -r /é")).toThrow('Cannot type "é"');
});
