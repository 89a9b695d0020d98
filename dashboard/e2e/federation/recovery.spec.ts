// Recovery plans between two clusters.

import type { Page } from "@playwright/test";
import { choose, send, submit } from "../access/steps";
import { expect, expectAccessible } from "../harness";
import { test, whilePartitioned } from "./clusters";

const plan = (page: Page) => page.getByRole("region", { name: "shop" });

async function expectReady(owner: Page, standby: Page) {
  await expect(plan(owner)).toContainText(/replicates to.*ready.*running/);
  await expect(plan(standby)).toContainText(/standby of.*ready/);
}

test("a recovery plan is tested, failed over and back, and deleted", { tag: "@long" }, async ({
  east,
  west,
  clusters,
  errors,
}) => {
  errors.allow(/status of 422/);
  const spec = { image: "shell", cpus: 1, memory: "128MiB", replicate: "5m", stop_timeout: "1s" };
  await clusters.east.apply({ kind: "vm", name: "db", spec });
  for (const page of [east, west]) await page.goto("/federation/recovery");
  await send(east, "Create plan");
  const dialog = east.getByRole("dialog");
  await dialog.getByLabel("Peer").selectOption("west");
  await send(dialog, "Create", { Name: "shop", VMs: "db, absent" });
  await expect(dialog.getByRole("alert")).toContainText("absent");
  await expectAccessible(east);
  await submit(east, "Create", { VMs: "db" });
  await choose(east, "shop", "Edit");
  await expectReady(east, west);
  await submit(east, "Save", { "Seconds to wait after starting db": "1" });
  expect(await clusters.east.json("recovery show shop")).toMatchObject({
    spec: { vms: [{ name: "db", delay_s: 1 }] },
  });
  await choose(east, "shop", "Replicate now");
  await expectReady(east, west);
  await expectAccessible(east);

  await choose(west, "shop", "Test");
  await submit(west, "Start test");
  await expect(plan(west)).toContainText(/State of test VM.*test-db.*running/);
  await clusters.west.waitForSerial("test-db");
  await expectAccessible(west);
  await choose(west, "shop", "End test");
  await expect(plan(west)).not.toContainText("test-db");

  await choose(east, "shop", "Fail over");
  await submit(east, "Fail over");
  await expectReady(west, east);
  await choose(east, "shop", "Fail back");
  await submit(east, "Fail back");
  await expectReady(east, west);

  await whilePartitioned(clusters.east, async () => {
    await choose(west, "shop", "Fail over");
    await west.getByLabel("Do not wait for cluster east").check();
    await expectAccessible(west);
    await submit(west, "Fail over", { "Type shop to confirm": "shop" });
    await expect(plan(west)).toContainText(/replicates to.*running/);
    await expectAccessible(west);
  });
  await expectReady(west, east);

  await choose(west, "shop", "Delete");
  await submit(west, "Delete", { "Type shop to confirm": "shop" });
  for (const page of [east, west]) await expect(page.getByText("No recovery plans")).toBeVisible();
  await clusters.west.cli("vm delete db");
});
