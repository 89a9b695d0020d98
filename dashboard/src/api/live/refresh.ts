// Reads out-of-date queries again, at a bounded rate.

import type { Query } from "@tanstack/react-query";
import { ApiError } from "../error";
import { queryClient } from "../query-client";
import { ACCESS, isAffected } from "./topics";

/** How long to wait for the other events of the same change. */
const GATHER_MS = 50;
/** The shortest time between two rounds of reads. */
const INTERVAL_MS = 1000;

const outdated = new Set<Query>();
let timer: ReturnType<typeof setTimeout> | undefined;
let pauses = 0;

function flush() {
  timer = outdated.size > 0 ? setTimeout(flush, INTERVAL_MS) : undefined;
  if (pauses > 0) return;
  for (const query of outdated) {
    // A read in flight may predate the change, so another must follow it. Cancelling it instead
    // would let no read finish on a slow link to a busy cluster.
    if (query.state.fetchStatus !== "idle") continue;
    outdated.delete(query);
    void queryClient.invalidateQueries({ predicate: (it) => it === query });
  }
}

/** Delays new reads until `run` ends, so that a page can remove its own object and then leave. */
export async function withRefreshPaused(run: () => Promise<void>) {
  pauses++;
  await run().finally(() => pauses--);
}

/** Schedules a new read of every query that `cause` affects; see `isAffected`. */
export function refreshQueries(cause: string) {
  for (const query of queryClient.getQueryCache().getAll()) {
    // A forbidden read causes an event itself, so repeating it for every event would never end.
    const { error } = query.state;
    const forbidden = error instanceof ApiError && error.status === 403;
    const live = forbidden ? ACCESS : (query.meta?.live as string[] | undefined);
    if (isAffected(String(query.queryKey[0]), cause, live)) outdated.add(query);
  }
  if (timer === undefined) timer = setTimeout(flush, GATHER_MS);
}
