// Groups hosts into sites and chooses which sites the map shows.

import type { Schema } from "~/api";
import { linkQuality } from "~/lib/link-quality";
import type { Tone } from "~/lib/toast";

/** A host on the map. */
export type MapHost = Schema<"OverviewHost">;

/** The hosts that share a `site` label. The name is empty for hosts without one. */
export interface Site {
  name: string;
  hosts: MapHost[];
  unreachable: number;
  /** The median of each measurement over the connected hosts. */
  link?: Schema<"OverviewLink">;
  quality: { label: string; tone: Tone };
}

function summarise(name: string, hosts: MapHost[]): Site {
  const links = hosts.flatMap((it) =>
    it.connectivity === "connected" && it.link ? [it.link] : [],
  );
  const median = (key: keyof Schema<"OverviewLink">) =>
    links.map((it) => it[key]).sort((a, b) => a - b)[Math.floor(links.length / 2)] ?? 0;
  const link = {
    rtt_us: median("rtt_us"),
    loss_ppm: median("loss_ppm"),
    bandwidth_bps: median("bandwidth_bps"),
  };
  const unreachable = hosts.filter((it) =>
    ["disconnected", "down"].includes(it.connectivity),
  ).length;
  return {
    name,
    hosts,
    unreachable,
    link: link.rtt_us > 0 ? link : undefined,
    quality: unreachable === hosts.length ? { label: "down", tone: "danger" } : linkQuality(link),
  };
}

/** Groups hosts by site, keeping their order. */
export function groupSites(hosts: MapHost[]): Site[] {
  const groups = new Map<string, MapHost[]>();
  for (const host of hosts) {
    const group = groups.get(host.site ?? "") ?? [];
    group.push(host);
    groups.set(host.site ?? "", group);
  }
  return [...groups].map(([name, group]) => summarise(name, group));
}

/** Keeps `limit` sites in order. Prefers outages, then migrations, bad links and large sites. */
export function chooseSites(sites: Site[], migratingHostIds: Set<string>, limit: number): Site[] {
  function rank({ unreachable, hosts, quality }: Site) {
    if (unreachable > 0) return 3;
    if (hosts.some((it) => migratingHostIds.has(it.id))) return 2;
    return Number(quality.tone === "danger" || quality.tone === "warn");
  }
  const chosen = new Set(
    [...sites].sort((a, b) => rank(b) - rank(a) || b.hosts.length - a.hosts.length).slice(0, limit),
  );
  return sites.filter((it) => chosen.has(it));
}
