// The rebalancer's settings and plans.

import { expect, expectAccessible, test } from "../harness";

test("a recommended move is applied", { tag: "@long" }, async ({ admin, fleet }) => {
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  const hostOfVm = async () =>
    ((await fleet.json("vm show evicted")) as { host: { name: string } }).host.name;
  await fleet.cli("vm create evicted --image shell --memory 128MiB --across-sites");
  const from = await hostOfVm();
  await fleet.cli(`host taint ${from} retired`);

  await admin.goto("/scheduling/rebalancer");
  await click("Edit settings");
  await admin.getByLabel("Time windows (UTC)").fill("22:00-06:00");
  await admin.getByLabel("Cooldown (minutes)").fill("30");
  await expectAccessible(admin);
  await click("Save");
  await expect(admin.getByText("22:00-06:00", { exact: true })).toBeVisible();
  expect(await fleet.json("rebalance status")).toMatchObject({ settings: { cooldown: 1_800_000 } });

  const row = admin.getByRole("row", { name: "evicted" });
  await expect(row).toContainText("taint retired");
  await expectAccessible(admin);
  await click("Apply plan");
  await click("Start migrations");
  await expect(admin.getByText("Plan in progress")).toBeVisible();
  await expect(admin.getByText("Plan in progress")).toBeHidden({ timeout: 120_000 });
  await expect(row).toBeHidden();
  expect(await hostOfVm()).not.toBe(from);

  await fleet.cli(`host untaint ${from} retired`);
  await fleet.cli("rebalance set --cooldown 1s --windows");
  const next = await hostOfVm();
  await fleet.cli(`host taint ${next} retired`);
  await fleet.cli("rebalance apply");
  expect(await hostOfVm()).not.toBe(next);
  await fleet.cli(`host untaint ${next} retired`);
  await fleet.cli("vm delete evicted");
});
