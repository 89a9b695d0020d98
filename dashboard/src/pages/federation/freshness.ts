// Says how current an entry of the combined view is.

import type { Schema } from "~/api";
import { formatDuration } from "~/lib/format";

/** The cluster that an entry comes from. */
export type Source = Schema<"ViewSource">;

/** Returns the state of an entry's cluster, and the entry's age in whole seconds. */
export function freshness({ local, reachable, age_ms }: Source) {
  const state = local ? "local" : reachable ? "connected" : "unreachable";
  if (local) return { state, age: "now" };
  if (age_ms == null) return { state, age: "never" };
  return { state, age: `${formatDuration(Math.max(1, Math.round(age_ms / 1000)) * 1000)} ago` };
}

/** Explains why a cluster's entries are missing or out of date; undefined if they are current. */
export function gapOf(source: Source): string | undefined {
  if (source.age_ms == null) return `Peer ${source.cluster} has not been read yet`;
  if (source.reachable) return undefined;
  return `Peer ${source.cluster} is unreachable. Its state is from ${freshness(source).age}`;
}
