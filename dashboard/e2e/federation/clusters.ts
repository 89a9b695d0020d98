// Two peered clusters, which start with the first test that uses them.

import type { Page } from "@playwright/test";
import { test as base } from "../harness";
import { FLEET_NAME, Fleet } from "../harness/fleet";
import { BIN_DIR, labScript, runAsRoot } from "../harness/process";

type Clusters<T> = { east: T; west: T };

/** Adds `clusters`, and the pages `east` and `west` of their administrators. */
export const test = base.extend<Clusters<Page>, { clusters: Clusters<Fleet> }>({
  clusters: [
    // biome-ignore lint/correctness/noEmptyPattern: Playwright reads dependencies from the pattern.
    async ({}, use) => {
      const name = FLEET_NAME.slice(0, 9);
      await labScript("federation.sh", name, BIN_DIR);
      const [east, west] = [new Fleet(`${name}e`), new Fleet(`${name}w`)];
      await use({ east, west });
      await east.takeDown().finally(() => west.takeDown());
    },
    { scope: "worker" },
  ],
  fleet: ({ clusters }, use) => use(clusters.east),
  east: ({ admin }, use) => use(admin),
  west: async ({ logIn, clusters }, use) => use(await logIn("administrator", "m1", clusters.west)),
});

/** Runs `steps` while all packets from east to west are dropped. */
export async function whilePartitioned(east: Fleet, steps: () => Promise<void>): Promise<void> {
  const neighbour = (args: string) =>
    runAsRoot(`ip -n nc-${east.name} neighbour ${args} dev wan0`.split(" "));
  // The gateway discards frames for an unknown MAC address.
  await neighbour("replace 10.79.0.2 lladdr 02:00:00:00:00:01");
  await steps().finally(() => neighbour("del 10.79.0.2"));
}
