// Creating and editing a VM.

import { expect, expectAccessible, test } from "./harness";

test("a VM is created with a placement preview and edited with a diff", { tag: "@long" }, async ({
  admin: page,
  fleet,
  errors,
}) => {
  errors.allow(/status of 422(?!.*dry_run)/);
  const field = (label: string) => page.getByLabel(label, { exact: true });
  await page.goto("/vms/new?project=default&image=shell");
  await field("Memory unit").selectOption("MiB");
  await expect(field("Memory")).toHaveAccessibleDescription("At least 16 MiB");
  await field("Memory").fill("128");
  await page.getByText("Placement and availability").click();
  await field("Required host labels").fill("absent=true");
  await expect(page.getByText("No host fits, so")).toBeVisible();
  await field("Required host labels").clear();
  await expect(page.getByText(/Would be placed on h\d/)).toBeVisible();
  await field("Name").fill("Not Valid");
  await page.getByRole("button", { name: "Create VM" }).click();
  await expect(field("Name")).toHaveAttribute("aria-invalid", "true");
  await expectAccessible(page);
  await field("Name").fill("form");
  await expect(page.getByText("novacron vm create form")).toContainText("--memory 128MiB");
  await page.getByRole("button", { name: "Create VM" }).click();
  await expect(page).toHaveURL("/vms/default/form?project=default");

  await page.goto("/vms/default/form/edit");
  await field("vCPUs").fill("2");
  const changes = page.getByRole("list", { name: "Changes" });
  await expect(changes).toContainText(/cpus.*needs restart.*− 1.*\+ 2/);
  await fleet.cli("vm protect form");
  await expect(field("Protect from deletion")).toBeChecked();
  await expectAccessible(page);
  await page.getByRole("button", { name: "Save changes" }).click();
  await expect(page).toHaveURL("/vms/default/form");
  expect(await fleet.json("vm show form")).toMatchObject({
    spec: { cpus: 2, memory: 128 * 2 ** 20, delete_protection: true },
  });
  await page.goto("/vms?q=form");
  await expect(page.getByRole("img", { name: "Needs restart" })).toBeVisible();
  await fleet.cli("vm unprotect form");
  await fleet.cli("vm delete form");
});
