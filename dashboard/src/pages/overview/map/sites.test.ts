// Tests of the map's summary of sites.

import { expect, test } from "vitest";
import { chooseSites, groupSites, type MapHost } from "./sites";

function host(id: string, site: string, rttMs = 1): MapHost {
  return {
    id,
    name: id,
    site,
    connectivity: "connected",
    cordoned: false,
    draining: false,
    vms: 0,
    allocated: { cpus: 0, memory: 0, disk: 0 },
    link: { rtt_us: rttMs * 1000, loss_ppm: 0, bandwidth_bps: 0 },
  };
}

test("one slow host does not set the grade of its site", () => {
  const [site] = groupSites([host("a", "edge", 2), host("b", "edge", 900), host("c", "edge", 10)]);
  expect(site).toMatchObject({ link: { rtt_us: 10_000 }, quality: { label: "good" } });
});

test("a large fleet shows the sites with migrations, bad links and outages", () => {
  const sites = groupSites([
    ...Array.from({ length: 1000 }, (_, n) => host(`h${n}`, `s${n % 100}`)),
    host("slow", "ship", 600),
    { ...host("lost", "branch"), connectivity: "down" },
  ]);
  const shown = chooseSites(sites, new Set(["h57"]), 3);
  expect(shown.map((it) => `${it.name} ${it.quality.label}`)).toEqual([
    "s57 good",
    "ship poor",
    "branch down",
  ]);
});
