// A VM's life from login to deletion, as an administrator, a viewer and a user of another project.

import type { Locator, Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./harness";
import type { Fleet } from "./harness/fleet";

const NAME = "journey";
const VM_URL = `/vms/default/${NAME}`;
/** For steps that copy a guest's disk or memory, which takes minutes on a busy machine. */
const COPYING = { timeout: 600_000 };

type Scope = Page | Locator;
const button = (scope: Scope, name: string) => scope.getByRole("button", { name, exact: true });
const link = (scope: Scope, name: string) => scope.getByRole("link", { name, exact: true });
const item = (page: Page, name: string) => page.getByRole("menuitem", { name, exact: true });
const field = (scope: Scope, label: string) => scope.getByLabel(label, { exact: true });
const region = (page: Page, name: string) => page.getByRole("region", { name });
const openTab = (page: Page, name: string) =>
  link(page.getByRole("navigation", { name: "VM views" }), name).click();

async function submit(page: Page, label: string, typed?: string) {
  const dialog = page.getByRole("dialog");
  if (typed) {
    await expect(button(dialog, label)).toBeDisabled();
    await field(dialog, `Type ${typed} to confirm`).fill(typed);
  }
  await button(dialog, label).click();
  await expect(dialog).toBeHidden();
}

async function logIn(page: Page, user: string, password: string) {
  await page.goto("/");
  await page.getByLabel(/^User ?(name)?$/).fill(user);
  await field(page, "Password").fill(password);
  await button(page, "Log in").click();
  await expect(button(page, `User menu for ${user}`)).toBeVisible();
}

async function uploadImage(page: Page, file: string) {
  await page.goto("/images");
  await button(page, "Upload image").first().click();
  await field(page, "File").setInputFiles(file);
  await field(page, "Name").fill(NAME);
  await submit(page, "Upload");
}

async function createVm(page: Page) {
  await link(page, "VMs").first().click();
  await link(page, "Create VM").first().click();
  await field(page, "Name").fill(NAME);
  await field(page, "Image").selectOption({ label: NAME });
  await field(page, "vCPUs").fill("1");
  await field(page, "Memory unit").selectOption("MiB");
  await field(page, "Memory").fill("128");
  await button(page, "Create VM").click();
  await expect(page.getByText("running", { exact: true })).toBeVisible();
}

async function takeSnapshot(page: Page) {
  await openTab(page, "Snapshots");
  await button(page, "Take snapshot").click();
  await field(page, "Name").fill("first");
  await submit(page, "Take snapshot");
  await expect(button(page, "Actions for first")).toBeVisible(COPYING);
  await expect(button(page, "Take snapshot")).toBeEnabled();
}

/** Migrates the VM to the recommended host and returns that host's name. */
async function migrate(page: Page) {
  await openTab(page, "Summary");
  await button(page, "Migrate").click();
  const dialog = page.getByRole("dialog");
  const host = await dialog.locator("label:has(:checked) strong").innerText();
  await expect(dialog).toContainText(/Estimated downtime[\d.]+ m?s/);
  await expectAccessible(page);
  await submit(page, "Migrate");
  await expect(region(page, "Details")).toContainText(`Host${host}`, COPYING);
  await expect(region(page, "Details")).not.toContainText("In progress");
  await expect(region(page, "Migrating from")).toBeHidden();
  return host;
}

async function deleteVm(page: Page) {
  await button(page, "More actions").click();
  await item(page, "Delete").click();
  await submit(page, "Delete", NAME);
  await expect(page).toHaveURL("/vms");
  await page.goto(`/vms?q=${NAME}`);
  await expect(page.getByText("No VM matches the filters")).toBeVisible();
}

async function typeInConsole(page: Page, kind: "Serial" | "VNC", command: string) {
  await button(page, kind).click();
  const input = kind === "VNC" ? page.getByRole("application") : field(page, "Terminal input");
  await expect(input).toBeAttached();
  await expect(region(page, "Console").getByRole("status")).toHaveText("Connected");
  await input.pressSequentially(`${command}\n`);
}

async function useConsoles(page: Page, fleet: Fleet, project: string) {
  await openTab(page, "Console");
  await fleet.waitForSerial(NAME, { project });
  await typeInConsole(page, "VNC", "cp /proc/meminfo /dev/console");
  // Closing the display discards the keys that the guest has not read yet.
  await fleet.waitForSerial(NAME, { project, text: "MemTotal" });
  await typeInConsole(page, "Serial", "echo serial$((6*7))");
  await expect(region(page, "Console")).toContainText("serial42");
}

async function expectCharts(page: Page) {
  await openTab(page, "Summary");
  await expect(page.getByRole("figure", { name: "CPU" })).toContainText(/Used[\d.]+%/);
  await expect(page.getByRole("figure", { name: "Memory" }).locator("canvas")).toBeVisible();
}

async function expectReadOnly(page: Page) {
  const expectDenied = (control: Locator) =>
    expect(control.first()).toHaveAccessibleDescription(/You need the permission/);
  await page.goto(VM_URL);
  await expectCharts(page);
  for (const name of ["Stop", "Migrate", "Edit"]) await expectDenied(button(page, name));
  await button(page, "More actions").click();
  await expectDenied(item(page, "Delete"));
  await page.keyboard.press("Escape");
  await openTab(page, "Console");
  await expect(page.getByText("You cannot open this console")).toBeVisible();
  await openTab(page, "Snapshots");
  await expectDenied(button(page, "Take snapshot"));
  await button(page, "Actions for first").click();
  await expectDenied(item(page, "Revert"));
  for (const [url, name] of [
    ["/images", "Upload image"],
    ["/vms", "Create VM"],
    ["/hosts/h1", "Drain"],
  ] as const) {
    await page.goto(url);
    await expectDenied(button(page, name));
  }
}

test("an administrator takes a VM from upload to deletion, and others cannot change it", async ({
  page,
  viewer,
  projectUser,
  fleet,
}) => {
  await logIn(page, "administrator", fleet.password);
  await uploadImage(page, fleet.imageFile);
  await createVm(page);

  await useConsoles(page, fleet, "default");
  await takeSnapshot(page);

  await test.step("each tab describes the VM", async () => {
    for (const [tab, text] of [
      ["Devices", "Root disk"],
      ["Placement", "Current host"],
      ["Events", "vm.created"],
    ] as const) {
      await openTab(page, tab);
      await expect(page.getByText(text)).toBeVisible();
    }
    await expect(page.getByText("image.created")).toBeHidden();
    await expectCharts(page);
  });

  await test.step("a viewer can only look", () => expectReadOnly(viewer));
  await viewer.close();

  await test.step("a user of another project cannot see it", async () => {
    await projectUser.goto(`/vms?q=${NAME}`);
    await expect(projectUser.getByText("No VM matches the filters")).toBeVisible();
    const refused = await projectUser.request.get(`/api/v1/vms/${NAME}?project=default`);
    expect(refused.status()).toBe(404);
    await projectUser.close();
  });

  const host = await migrate(page);
  try {
    await link(region(page, "Details"), host).click();
    await button(page, "Drain").click();
    await expect(page.getByRole("dialog").getByRole("row", { name: NAME })).toBeVisible();
    await submit(page, "Drain");
    await page.goto(VM_URL);
    await expect(region(page, "Details")).toContainText(new RegExp(`Host(?!${host})h\\d`), COPYING);
    await button(page, "Migrate").click();
    await expect(
      page.getByRole("radio", { name: new RegExp(`^${host}.*(cordon|drain)`) }),
    ).toBeDisabled();
    await submit(page, "Cancel");
  } finally {
    await fleet.cli(`host uncordon ${host}`);
  }
  await deleteVm(page);
  await fleet.cli(`image delete ${NAME}`);
});

test("a project's operator manages a VM in that project", { tag: "@long" }, async ({
  page,
  fleet,
}) => {
  await logIn(page, "shop-operator", fleet.password);
  await uploadImage(page, fleet.imageFile);
  await createVm(page);
  await expect(page).toHaveURL(`/vms/shop/${NAME}`);
  await expect(link(page, "Hosts")).toBeHidden();
  await useConsoles(page, fleet, "shop");
  await expectCharts(page);
  await takeSnapshot(page);
  await migrate(page);
  await openTab(page, "Snapshots");
  await button(page, "Actions for first").click();
  await item(page, "Revert").click();
  await submit(page, "Revert", "first");
  await expect(page.getByText(`Reverted ${NAME} to first`)).toBeVisible(COPYING);
  await deleteVm(page);
  await fleet.cli(`image delete ${NAME} --project shop`);
});
