// The selected rows of a table.

import { useState } from "react";

/** Rows are selected by key, so the selection survives updates of the data. */
export interface RowSelection {
  /** Can include rows that are no longer listed, so filter the current rows by it. */
  keys: ReadonlySet<string>;
  set: (keys: ReadonlySet<string>) => void;
  clear: () => void;
}

/** Holds the selection for a `Table`. */
export function useSelection(): RowSelection {
  const [keys, set] = useState<ReadonlySet<string>>(new Set());
  return { keys, set, clear: () => set(new Set()) };
}
