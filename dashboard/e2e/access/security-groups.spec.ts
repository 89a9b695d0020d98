// The page for security groups.

import { expect, expectAccessible, test } from "../harness";

test("a security group is created, edited and deleted", { tag: "@long" }, async ({
  admin,
  errors,
}) => {
  errors.allow(/status of 422/);
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  const row = admin.getByRole("row", { name: "postgres" });
  await admin.goto("/security-groups");
  await click("Create security group");
  await field("Name").fill("postgres");
  await field("VM labels").fill("tier=db");
  await click("Add incoming rule");
  await field("Port").fill("5432");
  await field("CIDR").fill("10.0.0.1/8");
  await click("Save");
  await expect(admin.getByRole("dialog")).toContainText("host bits");
  await field("Peers").selectOption("label");
  await field("Peer labels").fill("tier=web");
  await expectAccessible(admin);
  await click("Save");
  await expect(row).toContainText(/tcp 5432 from tier=web.*not restricted/);

  await click("Actions for postgres");
  await admin.getByRole("menuitem", { name: "Edit" }).click();
  await field("Restrict outgoing connections").check();
  await click("Save");
  await expect(row).toContainText("none");

  await click("Actions for postgres");
  await admin.getByRole("menuitem", { name: "Delete" }).click();
  await click("Delete");
  await expect(admin.getByText("No security groups")).toBeVisible();
});
