// Badges for states and labels.

import type { ReactNode } from "react";
import { MISSING } from "~/lib/format";
import type { Tone } from "~/lib/toast";

const STATES: [Tone, string[]][] = [
  [
    "ok",
    [
      "running",
      "connected",
      "done",
      "ready",
      "healthy",
      "ok",
      "active",
      "enabled",
      "success",
      "resolved",
    ],
  ],
  [
    "info",
    ["pending", "placed", "preparing", "stopping", "deleting", "joining", "migrating", "draining"],
  ],
  ["warn", ["paused", "unknown", "cordoned", "degraded", "warning"]],
  [
    "danger",
    ["failed", "down", "revoked", "disconnected", "unreachable", "firing", "critical", "denied"],
  ],
];

/** Returns the colour for a state name from the API. */
export function stateTone(state: string): Tone {
  return STATES.find(([, states]) => states.includes(state))?.[0] ?? "neutral";
}

/** A short, tinted piece of text. */
export function Badge({
  tone = "neutral",
  title,
  children,
}: {
  tone?: Tone;
  title?: string;
  children: ReactNode;
}) {
  return (
    <span className="badge" data-tone={tone} title={title}>
      {children}
    </span>
  );
}

/** The state of an object, in that state's usual colour unless `tone` is given. */
export function StateBadge({ state, tone, title }: { state: string; tone?: Tone; title?: string }) {
  return (
    <Badge tone={tone ?? stateTone(state)} title={title}>
      <span className="dot" />
      {state}
    </Badge>
  );
}

/** An object's labels as `key=value`. */
export function Labels({ labels = {} }: { labels?: Record<string, string> }) {
  const texts = Object.entries(labels).map(([key, value]) => `${key}=${value}`);
  if (texts.length === 0) return MISSING;
  return (
    <span className="labels" title={texts.join(", ")}>
      {texts.map((text) => (
        <span key={text} className="label-chip">
          {text}
        </span>
      ))}
    </span>
  );
}
