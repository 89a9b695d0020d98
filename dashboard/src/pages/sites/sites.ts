// The order and the filters of the site list, and the label that names a site.

import type { Schema } from "~/api";

export type Site = Schema<"SiteView">;
type LabelMap = Record<string, string>;

export const SITE_PATH = "/api/v1/sites/{site}";

/** The site of the hosts that have no other. It has no page until it has had an HA VM. */
export const DEFAULT_SITE = "default";

/** Hosts report their leases without an event, so a site's page also polls. */
export const POLLING = { pollMs: 10_000 };

/** The states of a site, from the most urgent to the least. */
export const HEALTHS: Schema<"SiteHealth">[] = ["unreachable", "degraded", "healthy", "empty"];

const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Orders sites by health, then by their number of unprotected VMs, then by name. */
export function problemsFirst(sites: readonly Site[]): Site[] {
  return [...sites].sort(
    (a, b) =>
      HEALTHS.indexOf(a.status.health) - HEALTHS.indexOf(b.status.health) ||
      b.status.unprotected_vms - a.status.unprotected_vms ||
      byName(a.name, b.name),
  );
}

/** Whether each word of `search` occurs in the site's name, description, labels or host names. */
export function matchesSearch({ name, labels, spec, status }: Site, search: string): boolean {
  const pairs = Object.entries(labels).map((it) => it.join("="));
  const hosts = status.hosts.map((it) => it.name);
  const text = [name, spec.description, ...pairs, ...hosts].join(" ").toLowerCase();
  return search
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));
}

/** Describes the site's first problem, if it has one. */
export function firstProblem({ health, hosts }: Site["status"]): string | undefined {
  if (health === "unreachable") return "No host reaches the control plane";
  const host = hosts.find((it) => it.problem);
  return host && `${host.name}: ${host.problem}`;
}

/** Returns a host's site. A cloud host has none. */
export function siteOfHost(host: Pick<Schema<"HostView">, "labels" | "cloud">): string | undefined {
  return host.cloud ? undefined : (host.labels.site ?? DEFAULT_SITE);
}

/** Returns a host selector that selects `site`, or any site if that is empty. */
export function withSite(selector: LabelMap, site: string): LabelMap {
  const { site: _, ...others } = selector;
  return site ? { ...selector, site } : others;
}
