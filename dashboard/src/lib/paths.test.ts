// Tests of page URLs.

import { expect, test } from "vitest";
import { returnPath } from "./paths";

test("a login returns only to this server", () => {
  expect(returnPath("/vms?q=a+b")).toBe("/vms?q=a+b");
  for (const next of ["//example.com", "/\\example.com", "/\t/example.com", "javascript:1"]) {
    expect(returnPath(next)).toBe("/");
  }
});
