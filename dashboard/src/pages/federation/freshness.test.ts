import { expect, test } from "vitest";
import { freshness, gapOf } from "./freshness";

const west = { cluster: "west", local: false, reachable: true, age_ms: 3200 };

test("only a peer that is unreachable or unread is reported as a gap", () => {
  expect(freshness(west)).toEqual({ state: "connected", age: "3 s ago" });
  expect(gapOf(west)).toBeUndefined();
  expect(gapOf({ ...west, local: true, age_ms: 0 })).toBeUndefined();
  expect(gapOf({ ...west, reachable: false })).toMatch(/west is unreachable.* 3 s ago$/);
  expect(gapOf({ ...west, age_ms: null })).toBe("Peer west has not been read yet");
});
