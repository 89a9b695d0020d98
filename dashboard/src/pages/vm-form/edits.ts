// Unsaved edits of an object that others can change at the same time.

/** For each edited property, its stored value when the edit began, and the user's value. */
export type Edits<T> = { key: keyof T; from: unknown; to: unknown }[];

const same = (a: unknown, b: unknown) => JSON.stringify(a ?? null) === JSON.stringify(b ?? null);

/** Returns the edits that turn `stored` into `draft`. */
export function recordEdits<T extends object>(stored: T, draft: T, earlier: Edits<T>): Edits<T> {
  return (Object.keys(draft) as (keyof T)[])
    .filter((key) => !same(stored[key], draft[key]))
    .map((key) => ({
      key,
      from: stored[key],
      ...earlier.find((it) => it.key === key),
      to: draft[key],
    }));
}

/** Applies edits to the latest stored object. `conflicts` names what someone else also changed. */
export function applyEdits<T extends object>(stored: T, edits: Edits<T>) {
  const draft: T = { ...stored, ...Object.fromEntries(edits.map(({ key, to }) => [key, to])) };
  const conflicts = edits.filter(
    ({ key, from, to }) => !same(stored[key], from) && !same(stored[key], to),
  );
  return { draft, conflicts: conflicts.map((it) => it.key) };
}
