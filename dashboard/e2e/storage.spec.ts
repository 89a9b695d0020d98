// Images and volumes.

import { execFileSync } from "node:child_process";
import type { Page } from "@playwright/test";
import { expect, test } from "./harness";

async function remove(page: Page, kind: string, name: string) {
  await page.getByRole("button", { name: `Actions for ${name}` }).click();
  await page.getByRole("menuitem", { name: "Delete" }).click();
  const confirm = page.getByRole("button", { name: `Delete ${kind}` });
  await expect(confirm).toBeDisabled();
  await page.getByLabel(`Type ${name} to confirm`).fill(name);
  await confirm.click();
  await expect(page.getByRole("dialog")).toBeHidden();
  await expect(page.getByRole("row", { name })).toBeHidden();
}

test("an uploaded OVA becomes a qcow2 image", { tag: "@long" }, async ({ admin }, info) => {
  const cwd = info.outputPath();
  execFileSync("qemu-img", ["create", "-f", "vmdk", "disk.vmdk", "3M"], { cwd });
  execFileSync("tar", ["cf", "Appliance.ova", "disk.vmdk"], { cwd });
  await admin.goto("/images");
  await admin.getByRole("button", { name: "Upload image" }).click();
  await admin.getByLabel("File", { exact: true }).setInputFiles(info.outputPath("Appliance.ova"));
  await admin.getByRole("button", { name: "Upload", exact: true }).click();
  await expect(admin.getByRole("row", { name: "appliance" })).toContainText("qcow2-disk");
  await remove(admin, "image", "appliance");
});

test("a project user cannot make a member convert a disk", async ({ projectUser, errors }) => {
  errors.allow(/status of 403/);
  await projectUser.goto("/images");
  await projectUser.getByRole("button", { name: "Upload image" }).click();
  await projectUser.getByLabel("File", { exact: true }).setInputFiles({
    name: "old.vmdk",
    mimeType: "application/octet-stream",
    buffer: Buffer.from("KDMV"),
  });
  await expect(projectUser.getByRole("dialog")).toContainText(
    "novacron image import old --disk old.vmdk",
  );
  const problem = await projectUser.evaluate(async () => {
    const url = "/api/v1/image-imports/upload?name=old&project=shop&convert=true";
    const headers = { "Content-Type": "application/octet-stream" };
    return (await fetch(url, { method: "POST", headers, body: "KDMV" })).json();
  });
  expect(problem).toMatchObject({ status: 403, hint: expect.stringContaining("locally") });
});

test("a volume is created, grown and deleted", { tag: "@long" }, async ({ admin }) => {
  const dialog = admin.getByRole("dialog");
  await admin.goto("/volumes");
  await admin.getByRole("button", { name: "Create volume" }).click();
  await dialog.getByLabel("Name").fill("spare");
  await dialog.getByLabel("Size unit").selectOption("MiB");
  await dialog.getByLabel("Host").selectOption("h1");
  await dialog.getByRole("button", { name: "Create" }).click();
  await admin.getByRole("button", { name: "Actions for spare" }).click();
  await admin.getByRole("menuitem", { name: "Grow" }).click();
  await dialog.getByRole("spinbutton").fill("32");
  await dialog.getByRole("button", { name: "Grow" }).click();
  await expect(admin.getByRole("row", { name: "spare" })).toContainText("32 MiB");
  await remove(admin, "volume", "spare");
});
