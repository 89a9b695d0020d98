// Queries, actions and texts that the pages for schedules share.

import { useParams } from "react-router";
import { api, type Schema, unwrap, useAction, useApi } from "~/api";
import { MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { StateBadge, Time, type Tone } from "~/ui";
import { ifUnchanged } from "../../access/shared";

export type Schedule = Schema<"ScheduleView">;
export type Settings = Schema<"ScheduleSettings">;
export type ActionKind = Settings["action"]["kind"];

export const CRUMBS = [{ label: "Schedules", to: paths.schedules() }];

/** Successful runs cause no event, so the pages poll. */
export const POLL = { pollMs: 3000 };

export const ACTIONS: Record<ActionKind, { label: string; vms?: true; repository?: true }> = {
  backup: { label: "Back up", vms: true, repository: true },
  snapshot: { label: "Take a snapshot", vms: true },
  start: { label: "Start", vms: true },
  stop: { label: "Stop", vms: true },
  restart: { label: "Restart", vms: true },
  command: { label: "Run a command", vms: true },
  "boot-test": { label: "Test the latest backup", vms: true },
  webhook: { label: "Call a webhook" },
  prune: { label: "Prune a repository", repository: true },
  verify: { label: "Verify a repository", repository: true },
  sync: { label: "Sync a repository", repository: true },
  "control-plane-backup": { label: "Back up the control plane", repository: true },
};

const TONES: Record<Schema<"RunState">, Tone> = {
  pending: "neutral",
  running: "info",
  succeeded: "ok",
  failed: "danger",
  skipped: "neutral",
  missed: "warn",
};

export const paramsOf = ({ id, project }: { id: string; project: string }) => ({
  path: { schedule: id },
  query: { project },
});

/** Reads the schedule that the URL names, if it names one. */
export function useSchedule() {
  const { project = "", schedule: name = "" } = useParams();
  const params = paramsOf({ id: name, project });
  const query = useApi("/api/v1/schedules/{schedule}", params, { ...POLL, enabled: !!name });
  return { name, query };
}

/** Replaces the settings, unless the schedule has changed since it was read. */
export function saveSchedule(schedule: Schedule, spec: Settings) {
  const body = { name: schedule.name, labels: schedule.labels, spec };
  const request = { params: paramsOf(schedule), headers: ifUnchanged(schedule), body };
  return unwrap(api.PUT("/api/v1/schedules/{schedule}", request));
}

export function useScheduleActions() {
  const run = useAction(
    (it: Schedule) =>
      unwrap(api.POST("/api/v1/schedules/{schedule}/run", { params: paramsOf(it) })),
    { success: "Run requested" },
  );
  const toggle = useAction((it: Schedule) =>
    saveSchedule(it, { ...it.spec, paused: !it.spec.paused }),
  );
  return { run, toggle };
}

export const successText = ({ success_percent: percent }: Schedule) =>
  percent == null ? MISSING : `${percent}%`;

export function RunBadge({ state }: { state?: Schema<"RunState"> | null }) {
  return state ? <StateBadge state={state} tone={TONES[state]} /> : MISSING;
}

export function NextRun({ schedule }: { schedule: Schedule }) {
  const { problem, spec } = schedule;
  if (problem) return <StateBadge state="blocked" tone="danger" title={problem} />;
  if (spec.paused) return <StateBadge state="paused" tone="warn" />;
  return <Time at={schedule.next_runs[0]} />;
}

/** Lists times as the clocks in `timeZone` show them. */
export function ZonedTimes({ times, timeZone = "UTC" }: { times: string[]; timeZone?: string }) {
  function format(at: string) {
    try {
      const style = { dateStyle: "full", timeStyle: "short", timeZone } as const;
      return new Date(at).toLocaleString(undefined, style);
    } catch {
      // The browser may not know a zone that the members know.
      return at;
    }
  }
  return (
    <ul aria-label="Next runs">
      {times.map((at) => (
        <li key={at}>{format(at)}</li>
      ))}
    </ul>
  );
}
