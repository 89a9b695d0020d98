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

test("a host offers a USB device, and a VM requests it", { tag: "@long" }, async ({
  admin: page,
  fleet,
  errors,
}) => {
  errors.allow(/status of 422/);
  const field = (label: string) => page.getByLabel(label, { exact: true });
  const host = JSON.parse(await fleet.cli("-o json host list"))[0].name;
  await page.goto(`/hosts/${host}/devices`);
  await page.getByRole("button", { name: "Edit offers" }).click();
  await page.getByRole("button", { name: "Add device" }).click();
  await field("Name").fill("printer");
  await field("Type").selectOption("Folder");
  await field("Path").fill("/etc");
  await field("Projects").fill("default");
  await page.getByRole("button", { name: "Save" }).click();
  await expect(page.getByText("needs a path below /srv")).toBeVisible();
  await field("Type").selectOption("USB device");
  await field("ID").fill("04b8:0202");
  await expectAccessible(page);
  await page.getByRole("button", { name: "Save" }).click();
  await expect(page.getByRole("row", { name: /printer.*unplugged/i })).toBeVisible();

  await page.goto("/vms/new?project=default&image=shell");
  await field("Name").fill("till");
  await page.getByText("Dedicated resources").click();
  await field("Host devices").fill("printer");
  await page.getByRole("button", { name: "Create VM" }).click();
  await expect(page.locator("dt:text-is('Host devices') + dd")).toHaveText("printer");
  await page.goto("/vms");
  await fleet.cli("vm start till");
  await fleet.cli("vm delete till");
  await fleet.cli(`host device withdraw ${host} printer`);
});
