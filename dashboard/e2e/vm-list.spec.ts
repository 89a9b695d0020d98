// The VM list: filters, live updates, bulk actions, the command palette and the phone layout.

import type { Page } from "@playwright/test";
import { expect, expectAccessible, OUTAGE, test } from "./harness";
import { Fleet } from "./harness/fleet";

/** More than the list's first page. */
const VM_COUNT = 45;
const LIST_URL = "/vms?label=suite%3Dlist";

/** No host has the required label, so the VMs stay pending and use no resources. */
const createPending = (name: string, ...options: string[]) =>
  new Fleet().createVm(
    name,
    "--detach",
    "--host-label=absent=true",
    "--label=suite=list",
    ...options,
  );
const link = (page: Page, name: string) =>
  page.getByRole("table").getByRole("link", { name, exact: true });
const checkbox = (page: Page, name: string) =>
  page.getByRole("checkbox", { name: `Select ${name}`, exact: true });

test.beforeAll(() => createPending("list", `--count=${VM_COUNT}`, "--label=tier=web"));
test.afterAll(() => new Fleet().cli("vm delete --label suite=list"));

test("search, order and groups cover unloaded VMs and survive a reload", async ({
  viewer: page,
}) => {
  await page.goto(LIST_URL);
  await page.getByLabel("Group by label").selectOption("tier");
  await expect(page.getByRole("cell", { name: `tier=web ${VM_COUNT}` })).toBeVisible();
  const header = page.getByRole("columnheader", { name: "Name" });
  await header.getByRole("button").click();
  await expect(header).toHaveAttribute("aria-sort", "ascending");
  await header.getByRole("button").click();
  await expect(page.getByRole("row").nth(2)).toContainText("list-9");
  await page.getByRole("searchbox").fill("list-4");
  await expect(page).toHaveURL(/q=list-4/);
  await page.reload();
  await expect(page.getByRole("cell", { name: "tier=web 7" })).toBeVisible();
  await expect(page.getByRole("row").nth(2)).toContainText("list-45");
  await checkbox(page, "list-45").check();
  await expect(page.getByRole("button", { name: "Stop", exact: true })).toBeDisabled();
  await expectAccessible(page);
});

test("a CLI change appears, and the scroll position and selection stay", async ({
  admin: page,
}) => {
  await page.goto(LIST_URL);
  await link(page, "list-1").hover();
  await page.mouse.wheel(0, 600);
  await expect(link(page, "list-1")).not.toBeInViewport();
  await checkbox(page, "list-30").check();
  const before = await link(page, "list-30").boundingBox();
  // The first VM sorts above the visible rows, and the second below the selected row.
  await createPending("list-0");
  await createPending("list-30a");
  await expect(link(page, "list-30a")).toBeInViewport();
  await expect(checkbox(page, "list-30")).toBeChecked();
  expect(await link(page, "list-30").boundingBox()).toEqual(before);
});

test("killing the leader loses no update", async ({ fleet, logIn, errors }) => {
  errors.allow(OUTAGE);
  await createPending("failover-before");
  const leader = await fleet.leader();
  const atLeader = await logIn("administrator", leader);
  const atFollower = await logIn("administrator", leader === "m1" ? "m2" : "m1");
  for (const page of [atLeader, atFollower]) {
    await page.goto("/vms?q=failover");
    await checkbox(page, "failover-before").check();
  }
  await fleet.killLeader();
  await fleet.leader();
  await createPending("failover-during");
  await expect(link(atFollower, "failover-during")).toBeVisible();
  await fleet.restartKilled();
  await expect(link(atLeader, "failover-during")).toBeVisible();
  await createPending("failover-after");
  for (const page of [atLeader, atFollower]) {
    await expect(link(page, "failover-after")).toBeVisible();
    await expect(checkbox(page, "failover-before")).toBeChecked();
  }
});

test("bulk actions change only the selected VMs that match the filters", async ({
  admin: page,
}) => {
  await createPending("bulk", "--count=3");
  await page.goto("/vms?q=bulk-");
  async function choose(name: string) {
    await page
      .getByRole("region", { name: "Bulk actions" })
      .getByRole("button", { name: "More" })
      .click();
    await page.getByRole("menuitem", { name }).click();
  }
  await checkbox(page, "bulk-1").check();
  await checkbox(page, "bulk-2").check();
  await choose("Label");
  await page.getByLabel("Labels to set").fill("old=yes");
  await page.getByRole("button", { name: "Label 2 VMs" }).click();
  await expect(link(page, "old=yes")).toHaveCount(2);
  await page.getByRole("button", { name: "Select all 3" }).click();
  await expect(checkbox(page, "bulk-3")).toBeChecked();
  await link(page, "old=yes").first().click();
  await expect(link(page, "bulk-3")).toBeHidden();
  await choose("Delete");
  const confirm = page.getByRole("button", { name: "Delete 2 VMs" });
  await expect(confirm).toBeDisabled();
  await page.getByLabel("Type delete 2 VMs to confirm").fill("delete 2 VMs");
  await confirm.click();
  await expect(page.getByText("No VM matches the filters")).toBeVisible();
  await page.getByRole("button", { name: "Remove filter" }).click();
  await expect(page.getByRole("link", { name: /^bulk-/ })).toHaveText(["bulk-3"]);
});

test("the command palette opens a VM by keyboard", async ({ admin: page }) => {
  await page.goto(LIST_URL);
  await expect(link(page, "list-1")).toBeVisible();
  await page.keyboard.press("Control+k");
  await expect(page.getByRole("dialog").getByRole("combobox")).toBeFocused();
  await page.keyboard.type("list-9");
  await expect(page.getByRole("option", { name: "list-9", selected: true })).toBeVisible();
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL("/vms/default/list-9");
});

test("the list, form and navigation fit a phone", async ({ admin: page }) => {
  await page.setViewportSize({ width: 375, height: 720 });
  await page.goto(LIST_URL);
  await checkbox(page, "list-1").check();
  for (const name of ["Actions for list-1", "Clear selection"])
    await expect(page.getByRole("button", { name, exact: true })).toBeInViewport({ ratio: 1 });
  await page.getByRole("link", { name: "Create VM" }).click();
  await expect(page.getByLabel("Name", { exact: true })).toBeInViewport({ ratio: 1 });
  expect(await page.getByRole("main").evaluate((main) => main.scrollWidth)).toBeLessThanOrEqual(
    375,
  );
  await page.getByRole("button", { name: "Open navigation" }).click();
  await page.getByRole("link", { name: "Images", exact: true }).click();
  await expect(page).toHaveURL("/images");
});
