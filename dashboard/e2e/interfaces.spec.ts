// The bonds, VLANs and bridges of a host.

import { test as base, expect, expectAccessible } from "./harness";
import { FLEET_NAME, Fleet } from "./harness/fleet";
import { BIN_DIR, labScript, runAsRoot } from "./harness/process";

// A network service would give the VMs of the shared fleet a managed network.
const test = base.extend({
  // biome-ignore lint/correctness/noEmptyPattern: Playwright reads dependencies from the pattern.
  fleet: async ({}, use) => {
    const fleet = new Fleet(`${FLEET_NAME.slice(0, 9)}n`);
    await labScript("up.sh", fleet.name, BIN_DIR);
    await labScript("network-service.sh", fleet.name, "h1")
      .then(() => use(fleet))
      .finally(() => fleet.takeDown());
  },
});

test("a host gets a bridge, and reports why it cannot make another", { tag: "@long" }, async ({
  admin: page,
  fleet,
}) => {
  const field = (label: string) => page.getByLabel(label, { exact: true });
  const click = (name: string) => page.getByRole("button", { name, exact: true }).click();
  await page.goto("/hosts/h1/network");
  await click("Edit interfaces");
  await click("Add interface");
  await field("Name").fill("br7");
  await field("Type").selectOption("Bridge");
  await field("Port").fill("eno9");
  await expectAccessible(page);
  await click("Apply");
  await expect(page.getByText("the host has no interface eno9")).toBeVisible();
  await click("Edit interfaces");
  await field("Port").clear();
  await click("Apply");
  const bridge = page.getByRole("row", { name: /br7 bridge/ });
  await expect(bridge).toBeVisible();

  // The host keeps a bridge that has a port which the control plane does not know of.
  const addPort = `ip -n nc-${fleet.name}-h1 link add guest0 master br7 type veth`;
  await runAsRoot(addPort.split(" "));
  await expect(fleet.cli("host interface delete h1 br7")).rejects.toThrow("guest0");
  await expect(bridge).toContainText(/pending deletion/i);
  expect(await fleet.cli("host interface list h1")).toContain("pending deletion");
  await fleet.cli("host interface configure h1 br7 --bridge");
  await expect(bridge).toContainText("Yes");
});
