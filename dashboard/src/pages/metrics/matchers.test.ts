// Tests of the text form of label matchers.

import { expect, test } from "vitest";
import { formatMatchers, parseMatchers } from "./matchers";

test("matchers keep negation, alternatives and empty values", () => {
  const matchers = parseMatchers("vm != a=b|c, site=,");
  expect(matchers).toEqual([
    { label: "vm", negate: true, values: ["a=b", "c"] },
    { label: "site", negate: false, values: [""] },
  ]);
  expect(formatMatchers(matchers)).toBe("vm!=a=b|c,site=");
});

test("a label without a value does not become a match for the empty value", () => {
  expect(parseMatchers("site")[0]?.values).toEqual([]);
});
