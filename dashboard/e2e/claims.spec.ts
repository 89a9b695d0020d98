// Claims of machines, and updates of their systems.

import { expect, expectAccessible, test } from "./harness";

test("a code that no machine shows is refused, unless the machine is off", async ({
  admin: page,
  errors,
  fleet,
  confirmLogin,
}) => {
  errors.allow(/status of 422/);
  const click = (name: string) => page.getByRole("button", { name, exact: true }).click();
  await page.goto("/hosts");
  await click("Unclaimed hosts");
  await expect(page.getByText("No machine waits to be claimed")).toBeVisible();
  await click("Claim a machine");
  await page.getByLabel("Claim code").fill("7C1E 09B4 D2A8 53F0");
  await page.getByLabel("Name", { exact: true }).fill("shop-12-a");
  await expectAccessible(page);
  await click("Claim");
  await confirmLogin(page, fleet.password);
  await expect(page.getByText("no machine waits with the code 7c1e-09b4-d2a8-53f0")).toBeVisible();
  await page.getByLabel("The machine is not connected now").check();
  await click("Claim");
  const claim = page.getByRole("row", { name: /shop-12-a/ });
  await expect(claim).toContainText("7c1e-09b4-d2a8-53f0");
  expect(await fleet.cli("token list")).toContain("claim of shop-12-a");
  await claim.getByRole("button").click();
  await page.getByRole("menuitem", { name: "Withdraw" }).click();
  await expect(claim).toBeHidden();
});

test("hosts without an updater cannot be updated, and say why", async ({ admin: page, errors }) => {
  errors.allow(/status of 409/);
  await page.goto("/hosts/h1/updates");
  await expect(page.getByText("Install the package novacron-updater")).toBeVisible();
  await page.goto("/cluster/upgrade");
  await page.getByRole("button", { name: "Update systems" }).click();
  await expectAccessible(page);
  await page.getByRole("button", { name: "Start", exact: true }).click();
  await expect(page.getByText("has the package novacron-updater")).toBeVisible();
});
