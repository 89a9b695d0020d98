// Repeats an update whose ETag was outdated.

import { ApiError } from "~/api/error";

const TRIES_MAX = 8;

/** Repeats `update`, which must read the object anew, while the object changes under it. */
export async function retryIfChanged<Result>(update: () => Promise<Result>): Promise<Result> {
  for (let tries = 1; ; tries++) {
    try {
      return await update();
    } catch (error) {
      const hasChanged = error instanceof ApiError && error.code === "precondition-failed";
      if (!hasChanged || tries === TRIES_MAX) throw error;
    }
  }
}
