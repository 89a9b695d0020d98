// Runs axe-core on every page in both themes.

import type { Page } from "@playwright/test";
import { paths } from "../src/lib/paths";
import { expect, expectAccessible, test } from "./harness";
import { Fleet } from "./harness/fleet";

const vm = { project: "default", name: "accessible" };

// The type makes a new page a compile error until it is listed here.
// A backup has a generated name, so backups/catalog.spec.ts checks its page.
// networks.spec.ts and blueprints.spec.ts check the pages of what they create.
// An import batch needs another hypervisor, which the fleet lacks.
type Unlisted = "login" | "backup" | "network" | "blueprint" | "importBatch";
const PAGES: Record<Exclude<keyof typeof paths, Unlisted> | "notFound", string> = {
  overview: paths.overview(),
  vms: paths.vms(),
  vmCreate: paths.vmCreate(),
  groups: paths.groups(),
  groupCreate: paths.groupCreate(),
  group: paths.group(vm),
  groupEdit: paths.groupEdit(vm),
  schedules: paths.schedules(),
  scheduleCreate: paths.scheduleCreate(),
  schedule: paths.schedule(vm),
  scheduleEdit: paths.scheduleEdit(vm),
  images: paths.images(),
  imports: paths.imports(),
  importCreate: paths.importCreate(),
  pools: paths.pools(),
  networks: paths.networks(),
  volumes: paths.volumes(),
  trash: paths.trash(),
  backups: paths.backups(),
  secrets: paths.secrets(),
  securityGroups: paths.securityGroups(),
  blueprints: paths.blueprints(),
  sites: paths.sites(),
  site: paths.site("central"),
  hosts: paths.hosts(),
  unclaimedHosts: paths.unclaimedHosts(),
  scheduling: paths.scheduling(),
  cluster: paths.cluster(),
  federation: paths.federation(),
  alerts: paths.alerts(),
  operations: paths.operations(),
  events: paths.events(),
  audit: paths.audit(),
  metrics: paths.metrics(),
  projects: paths.projects(),
  users: paths.users(),
  roles: paths.roles(),
  tokens: paths.tokens(),
  account: paths.account(),
  apiReference: paths.apiReference(),
  vm: paths.vm(vm),
  vmEdit: paths.vmEdit(vm),
  consoleWindow: paths.consoleWindow(vm, "serial"),
  host: paths.host("h1"),
  project: paths.project("default"),
  notFound: "/no-such-page",
};

async function checkWhenLoaded(page: Page) {
  await expect(page.getByRole("main")).toContainText(/\w/);
  await expect(page.locator(".spinner, [aria-busy=true]")).toHaveCount(0);
  await expectAccessible(page);
}

test("the login page has no serious accessibility violation", async ({ page, fleet }) => {
  await page.goto(fleet.url() + paths.login());
  await checkWhenLoaded(page);
});

test.describe("no serious accessibility violation in any tab of", { tag: "@long" }, () => {
  test.beforeAll(() => new Fleet().createVm(vm.name, "--stopped"));
  test.beforeAll(() => new Fleet().cli(`group create ${vm.name} --image shell --size 0`));
  test.beforeAll(() =>
    new Fleet().cli(`schedule create ${vm.name} start --cron @yearly --selector a=b`),
  );
  test.afterAll(() => new Fleet().cli(`delete schedule ${vm.name}`));
  test.afterAll(() => new Fleet().cli(`group delete ${vm.name}`));
  test.afterAll(() => new Fleet().cli(`vm delete ${vm.name}`));

  for (const path of Object.values(PAGES)) {
    test(path, async ({ admin: page }) => {
      await page.goto(path);
      await checkWhenLoaded(page);
      for (const tab of (await page.locator("nav.tabs a").all()).slice(1)) {
        await tab.click();
        await expect(tab).toHaveAttribute("aria-current", "page");
        await checkWhenLoaded(page);
      }
    });
  }
});
