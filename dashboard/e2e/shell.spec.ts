// The parts around every page: command palette, shortcuts, phone layout and connection banner.

import { expect, expectAccessible, OUTAGE, test } from "./harness";

test("the keyboard reaches pages and hosts", async ({ admin: page }) => {
  await page.goto("/");
  await expect(page.getByRole("banner")).toContainText("Live");
  await page.keyboard.type("gv");
  await expect(page).toHaveURL("/vms");
  await page.keyboard.press("Control+k");
  await page.getByRole("combobox", { name: "Search" }).fill("h2");
  await expect(page.getByRole("listbox").getByRole("option").first()).toContainText("h2");
  await expectAccessible(page);
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL("/hosts/h2");
});

test("a phone's navigation keeps the selected project", async ({ admin: page }) => {
  await page.setViewportSize({ width: 390, height: 800 });
  await page.goto("/");
  await page.getByRole("button", { name: "Open navigation" }).click();
  await page.getByLabel("Switch project").selectOption("shop");
  await page.getByRole("dialog").getByRole("link", { name: "Images" }).click();
  await expect(page).toHaveURL("/images?project=shop");
  await expect(page.getByRole("dialog")).toBeHidden();
});

test("a change made while the link is down appears when it returns", async ({
  admin: page,
  fleet,
  errors,
}) => {
  errors.allow(OUTAGE);
  errors.allow(/ERR_INTERNET_DISCONNECTED/);
  await page.goto("/projects");
  await expect(page.getByRole("table")).toContainText("shop");
  await expect(page.getByRole("banner")).toContainText("Live");
  await page.context().setOffline(true);
  await expect(page.getByText("Connection lost")).toBeVisible();
  await fleet.cli("project create made-offline");
  await page.context().setOffline(false);
  await expect(page.getByRole("table")).toContainText("made-offline");
  await expect(page.getByText("Connection lost")).toBeHidden();
  await fleet.cli("project delete made-offline");
});
