// Grades for the network link between a member and a host.

import type { Tone } from "./toast";

/** Grades a link by its round-trip time and packet loss. */
export function linkQuality(link: { rtt_us: number; loss_ppm: number }): {
  label: string;
  tone: Tone;
} {
  if (link.rtt_us === 0) return { label: "not measured", tone: "neutral" };
  if (link.loss_ppm >= 50_000 || link.rtt_us >= 500_000) return { label: "poor", tone: "danger" };
  if (link.loss_ppm >= 10_000 || link.rtt_us >= 100_000) return { label: "fair", tone: "warn" };
  return { label: "good", tone: "ok" };
}
