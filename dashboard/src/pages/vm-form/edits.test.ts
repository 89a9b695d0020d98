// Edits that overlap with another user's change.

import { expect, test } from "vitest";
import { applyEdits, recordEdits } from "./edits";

const edits = recordEdits({ cpus: 1, memory: 1 }, { cpus: 2, memory: 1 }, []);

test("another user's change of another property is kept", () => {
  expect(applyEdits({ cpus: 1, memory: 8 }, edits)).toEqual({
    draft: { cpus: 2, memory: 8 },
    conflicts: [],
  });
});

test("a conflict stays while the user continues to edit", () => {
  const stored = { cpus: 4, memory: 1 };
  const later = recordEdits(stored, { cpus: 3, memory: 2 }, edits);
  expect(applyEdits(stored, later).conflicts).toEqual(["cpus"]);
});
