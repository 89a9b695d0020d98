// The list of sites, a site's page, and the forms that name a site.

import { expect, expectAccessible, test } from "./harness";

test("a host leads to its site, whose page lists its VMs", async ({ viewer: page, fleet }) => {
  await fleet.createVm("till", "--stopped", "--site", "edge");
  try {
    await page.goto("/hosts");
    await page.getByRole("row", { name: /h3/ }).getByRole("link", { name: "edge" }).click();
    const survival = page.getByRole("region", { name: "Would it survive now?" });
    await expect(survival).toContainText("Its VMs stay off until the host returns");
    await expect(page.getByRole("table", { name: "Hosts" })).toContainText("h3");
    await expect(page.getByRole("row", { name: /till/ })).toContainText("Waits for the host");
    await expect(page.getByRole("button", { name: "Edit", exact: true })).toBeDisabled();
  } finally {
    await fleet.cli("vm delete till");
  }
});

test("a site is created, found, edited and deleted", async ({ admin, fleet, confirmLogin }) => {
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  const dialog = admin.getByRole("dialog");
  await admin.goto("/sites");
  await click("Create site");
  await field("Name").fill("shop-12");
  await field("Description").fill("At the harbour");
  await expectAccessible(admin);
  await click("Save");
  await expect(dialog).toBeHidden();
  await field("Search sites").fill("harbour");
  await expect(admin).toHaveURL(/q=harbour/);
  await expect(admin.getByRole("link", { name: "central" })).toBeHidden();

  await admin.getByRole("link", { name: "shop-12" }).click();
  await click("Edit");
  await field("Lease (seconds)").fill("8");
  await field("Shut the hosts down when a UPS is on battery").check();
  await field("NUT server").fill("192.0.2.5:3493");
  await click("Save");
  await expect(admin.getByRole("region", { name: "Settings" })).toContainText("8 s");
  expect(await fleet.cli("site show shop-12")).toContain("ups@192.0.2.5:3493");

  await click("Create credential");
  await field("Name").fill("manager");
  await click("Create");
  await confirmLogin(admin, fleet.password);
  await expect(dialog).toContainText(/[0-9a-f]{4}(-[0-9a-f]{4}){7}/);
  await click("Done");
  await click("Actions for manager");
  await admin.getByRole("menuitem", { name: "Revoke" }).click();
  await click("Revoke");
  await expect(admin.getByText("No credentials")).toBeVisible();

  await click("Add host");
  await expect(field("Site")).toHaveValue("shop-12");
  await click("Create join command");
  await click("Done");
  await admin.goto("/tokens/join");
  await expect(admin.getByRole("row", { name: /shop-12/ })).toContainText("valid");

  await admin.goto("/sites/shop-12");
  await click("Delete");
  await dialog.getByRole("button", { name: "Delete" }).click();
  await expect(admin).toHaveURL(/\/sites$/);
  expect(await fleet.cli("site list")).not.toContain("shop-12");
});

test("a host moves to another site", async ({ admin, fleet }) => {
  await fleet.cli("site create depot");
  try {
    await admin.goto("/hosts");
    await admin.getByRole("button", { name: "Actions for h3" }).click();
    await admin.getByRole("menuitem", { name: "Move to another site" }).click();
    const dialog = admin.getByRole("dialog");
    await dialog.getByLabel("Site", { exact: true }).fill("dep");
    await expect(dialog).toContainText("No site has this name");
    await dialog.getByLabel("Site", { exact: true }).fill("depot");
    await dialog.getByRole("button", { name: "Move", exact: true }).click();
    await expect(admin.getByRole("row", { name: /h3/ })).toContainText("depot");
  } finally {
    await fleet.cli("host move h3 --site edge");
    await fleet.cli("site delete depot");
  }
});

test("a host gets a BMC, whose silence is an error", async ({ admin, fleet, errors }) => {
  errors.allow(/status of 409.*\/power/);
  const dialog = admin.getByRole("dialog");
  const choose = async (name: string) => {
    await admin.getByRole("button", { name: "More actions" }).click();
    await admin.getByRole("menuitem", { name, exact: true }).click();
  };
  try {
    await admin.goto("/hosts/h3");
    await choose("Set BMC");
    await dialog.getByLabel("Address", { exact: true }).fill("127.0.0.1:9");
    await dialog.getByLabel("User", { exact: true }).fill("admin");
    await dialog.getByLabel("Password", { exact: true }).fill("s3cret");
    await expectAccessible(admin);
    await dialog.getByRole("button", { name: "Save" }).click();
    await expect(admin.getByRole("region", { name: "Details" })).toContainText("127.0.0.1:9");
    await choose("Power");
    await expect(dialog).toContainText(/the BMC of host h3/);
  } finally {
    await fleet.cli("host bmc h3 --remove");
  }
});
