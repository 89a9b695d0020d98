// Tests of the formatters.

import { expect, test } from "vitest";
import { formatAgo, formatBytes, formatDuration, shellQuote } from "./format";

test("sizes round into the next unit", () => {
  expect([0, 1536, 2 ** 30 - 1, null].map(formatBytes)).toEqual(["0 B", "1.5 KiB", "1 GiB", "–"]);
});

test("durations have at most two adjacent units", () => {
  expect([250, 1500, 3_601_000, 90_061_000].map(formatDuration)).toEqual([
    "250 ms",
    "1.5 s",
    "1 h",
    "1 d 1 h",
  ]);
});

test("relative times work in both directions", () => {
  expect([formatAgo(0, 90_000), formatAgo(90_000, 0)]).toEqual(["1 min ago", "in 1 min"]);
  expect(formatAgo(119 * 60_000, 0)).toBe("in 1 h 59 min");
});

test("quoting stops shell expansion", () => {
  expect(["a=b", "", "'$(id)"].map(shellQuote)).toEqual(["a=b", "''", "''\\''$(id)'"]);
});
