// Requesting dedicated resources for a VM.

import { expect, expectAccessible, test } from "../harness";

test("a missing device pool is named, and a VM shows its NUMA node", { tag: "@long" }, async ({
  admin: page,
  fleet,
}) => {
  const field = (label: string) => page.getByLabel(label, { exact: true });
  await page.goto("/vms/new?project=default&image=shell");
  await field("Name").fill("numa");
  await page.getByText("Dedicated resources").click();
  await field("PCI devices").pressSequentially("a100=2");
  await expect(field("PCI devices")).toHaveValue("a100=2");
  await expect(page.getByText("no device pool a100").first()).toBeVisible();
  await expectAccessible(page);
  await field("PCI devices").clear();
  await field("NUMA nodes").fill("1");
  await page.getByRole("button", { name: "Create VM" }).click();
  await expect(page.locator("dt:text-is('NUMA nodes') + dd")).toHaveText(/^\d+$/);
  await page.goto("/vms");
  await fleet.cli("vm start numa");
  await fleet.cli("vm delete numa");
});
