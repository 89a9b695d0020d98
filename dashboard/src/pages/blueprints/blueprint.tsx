// What the pages of blueprints share.

import type { Schema } from "~/api";
import { MISSING } from "~/lib/format";
import { StateBadge, type Tone } from "~/ui";

export type Blueprint = Schema<"BlueprintView">;
export type SiteState = Schema<"DeploymentState">;

export const BLUEPRINT_PATH = "/api/v1/blueprints/{blueprint}";

/** A site moves through the stages of a change without events, so these pages also poll. */
export const POLLING = { pollMs: 3_000 };

/** The states of a site, from the most urgent to the least. */
export const SITE_TONES: Record<SiteState, Tone> = {
  failed: "danger",
  "rolling-back": "danger",
  drifted: "warn",
  updating: "info",
  downloading: "info",
  "awaiting-window": "info",
  offline: "warn",
  outdated: "neutral",
  current: "ok",
};

const PHASE_TONES: Record<Schema<"RolloutPhase">, Tone> = {
  running: "info",
  paused: "warn",
  halted: "danger",
  done: "ok",
};

/** The request parameters that name a blueprint. */
export const paramsOf = ({ id }: Blueprint) => ({ path: { blueprint: id } });

/** Says how many sites run the latest revision, as in "3 of 12". */
export function progressText({ sites }: Blueprint): string {
  return `${sites.current ?? 0} of ${Object.values(sites).reduce((sum, count) => sum + count, 0)}`;
}

/** Shows the phase of a blueprint's rollout. */
export function RolloutBadge({ rollout }: Blueprint) {
  return <StateBadge state={rollout.phase} tone={PHASE_TONES[rollout.phase]} />;
}

/** Shows the start of a commit's hash. */
export function Commit({ hash }: { hash?: string | null }) {
  return hash ? <code title={hash}>{hash.slice(0, 12)}</code> : MISSING;
}
