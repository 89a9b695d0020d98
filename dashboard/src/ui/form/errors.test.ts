// Tests of the assignment of errors to fields.

import { expect, test } from "vitest";
import { ApiError } from "~/api/error";
import { placeErrors } from "./errors";

test("an error goes to the most specific field, and none is dropped", () => {
  const errors = [
    { pointer: "/disks/1/size", message: "a" },
    { pointer: "/disks/10", message: "b" },
    { pointer: "/cpus", message: "c" },
  ];
  const { byField, unplaced } = placeErrors(new ApiError(422, { errors }), ["/disks", "/disks/1"]);
  expect(Object.fromEntries(byField)).toEqual({ "/disks/1": "a", "/disks": "b" });
  expect(unplaced).toEqual(["/cpus: c"]);
});
