import assert from "node:assert/strict";
import { test } from "node:test";
import { compare } from "./bench-compare.mjs";

const runs = (unit, values, other = {}) =>
  values.map((value) => ({ case: { name: "write" }, system: "novacron", metric: "p99", value, unit, ...other }));
const statuses = (old, now) => compare(old, now, 25).map((row) => row.status);

test("the unit decides which direction is worse", () => {
  assert.deepEqual(statuses(runs("ms", [10]), runs("ms", [13])), ["WORSE"]);
  assert.deepEqual(statuses(runs("ms", [10]), runs("ms", [5])), ["ok"]);
  assert.deepEqual(statuses(runs("1/s", [10]), runs("1/s", [7])), ["WORSE"]);
  assert.deepEqual(statuses(runs("1/s", [10]), runs("1/s", [20])), ["ok"]);
});

test("a small change, or one within the spread of the runs, passes", () => {
  assert.deepEqual(statuses(runs("ms", [10]), runs("ms", [12])), ["ok"]);
  assert.deepEqual(statuses(runs("ms", [10, 10, 16]), runs("ms", [15, 15, 15])), ["ok"]);
  assert.deepEqual(statuses(runs("ms", [10, 10, 14]), runs("ms", [15, 15, 15])), ["WORSE"]);
});

test("other systems and other cases are not mixed in", () => {
  const old = [...runs("ms", [10]), ...runs("ms", [1], { system: "etcd" }), ...runs("ms", [1], { case: { name: "read" } })];
  assert.deepEqual(statuses(old, [...runs("ms", [10]), ...runs("ms", [99], { system: "etcd" })]), ["ok", "missing"]);
});

test("results with nothing in common are an error", () => {
  assert.throws(() => compare(runs("ms", [10]), [], 25), /no measurement in common/);
});
