// Takes the screenshots in docs/images from a fleet with running guests: `make screenshots`.

import { expect, test } from "./harness";
import { FLEET_DIR } from "./harness/fleet";
import { labScript, repositoryPath } from "./harness/process";

/** How long the guests run before the first screenshot, so that the charts have data. */
const HISTORY_MS = 300_000;

test.use({ viewport: { width: 1480, height: 910 }, deviceScaleFactor: 1.5 });

test("take the screenshots", async ({ fleet, logIn }) => {
  test.setTimeout(HISTORY_MS + 600_000);
  if (!(await fleet.cli("vm list")).includes("orders-db")) {
    await labScript("populate.sh", `${FLEET_DIR}/novacron`, `${FLEET_DIR}/guest`);
    await new Promise((resolve) => setTimeout(resolve, HISTORY_MS));
  }
  // All hosts of the lab share this machine's CPUs, so any other work on it raises these alerts.
  for (const rule of ["host-cpu", "vm-steal"])
    await fleet.cli(`alert silence alertname=${rule} --for 1h --comment screenshots`);
  const page = await logIn("administrator");
  const save = async (name: string) => {
    await expect(page.locator('[aria-busy="true"]')).toHaveCount(0);
    await page.evaluate(() => document.fonts.ready);
    await page.screenshot({ path: repositoryPath(`docs/images/${name}.png`) });
  };

  await page.goto("/");
  await page.getByRole("heading", { name: "Capacity" }).waitFor();
  await page.locator(".uplot canvas").first().waitFor();
  await save("overview");

  await page.setViewportSize({ width: 1480, height: 780 });
  await page.goto("/vms?group=env");
  const vm = page.getByRole("link", { name: "api-1", exact: true });
  await page.locator(".sparkline").first().waitFor();
  await save("vms");

  await page.emulateMedia({ colorScheme: "dark" });
  await vm.click();
  await page.mouse.move(0, 0);
  await page.locator(".uplot canvas").first().waitFor();
  await save("vm");
});
