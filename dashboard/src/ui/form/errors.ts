// Assigns the API's field errors to the fields of a form.

import { ApiError } from "~/api/error";

/**
 * Gives each error to the field whose JSON pointer in `names` is its longest prefix.
 * `unplaced` has the errors that belong to no field.
 */
export function placeErrors(error: unknown, names: string[]) {
  const byField = new Map<string, string>();
  const unplaced: string[] = [];
  if (!(error instanceof ApiError)) return { byField, unplaced };
  if (error.code === "name-taken" && names.includes("/name")) byField.set("/name", error.message);
  const longestFirst = [...names].sort((a, b) => b.length - a.length);
  for (const { pointer, message } of error.fields) {
    const name = longestFirst.find((it) => `${pointer}/`.startsWith(`${it}/`));
    if (name) byField.set(name, byField.has(name) ? `${byField.get(name)}; ${message}` : message);
    else unplaced.push(pointer ? `${pointer}: ${message}` : message);
  }
  return { byField, unplaced };
}
