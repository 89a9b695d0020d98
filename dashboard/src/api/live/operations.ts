// The operations that this tab started and whose outcome the user has not seen yet.

import { createStore } from "~/lib/store";
import type { Schema } from "../types";

/** The operations whose failure the shell reports. */
export const watchedOperations = createStore<Schema<"OperationView">[]>([]);

/** Stops watching an operation. */
export function unwatchOperation(id: string) {
  watchedOperations.set(watchedOperations.get().filter((it) => it.id !== id));
}

/** Has the shell report it if `operation` fails. */
export function watchOperation(operation?: Schema<"OperationView">) {
  if (operation?.subject) watchedOperations.set([...watchedOperations.get(), operation]);
}
