// Images, pools and volumes.

import { execFileSync } from "node:child_process";
import { mkdirSync } from "node:fs";
import type { Page } from "@playwright/test";
import { expect, test } from "./harness";

async function remove(page: Page, kind: string, name: string) {
  await page.getByRole("button", { name: `Actions for ${name}` }).click();
  await page.getByRole("menuitem", { name: "Delete" }).click();
  const dialog = page.getByRole("dialog", { name: `Delete ${kind}` });
  const confirm = dialog.getByRole("button", { name: "Delete" });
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

test("a pool shows its problem and recovers", { tag: "@long" }, async ({ admin }, info) => {
  const [dialog, row] = [admin.getByRole("dialog"), admin.getByRole("row", { name: "nas" })];
  const path = info.outputPath("nas");
  await admin.goto("/pools");
  await admin.getByRole("button", { name: "Create pool" }).click();
  await dialog.getByLabel("Name").fill("nas");
  await dialog.getByLabel("Path").fill(path);
  await dialog.getByRole("button", { name: "Save" }).click();
  await expect(row).toContainText("unavailable");
  await expect(admin.getByText("hosts cannot use nas")).toBeVisible();
  mkdirSync(`${path}/.novacron`, { recursive: true });
  await expect(row).toContainText("ready");
  await remove(admin, "pool", "nas");
});

test("a disk and a volume move to another pool", { tag: "@long" }, async ({ admin, fleet }) => {
  await fleet.cli("pool create second --dir second");
  await fleet.cli("volume create loose --size 1MiB --host h1");
  await fleet.cli("vm create mover --image shell --memory 128MiB --stopped");
  await fleet.cli("vm disk attach mover extra --size 1MiB");
  const pages = { loose: "/volumes", extra: "/vms/default/mover/devices" };
  for (const [name, url] of Object.entries(pages)) {
    await admin.goto(url);
    await admin.getByRole("button", { name: `Actions for ${name}` }).click();
    await admin.getByRole("menuitem", { name: "Move" }).click();
    await admin.getByLabel("Storage pool").fill("second");
    await admin.getByRole("button", { name: "Move", exact: true }).click();
    await expect(admin.getByRole("row", { name })).toContainText("second");
  }
  // The page of a deleted VM would log its 404 as an error.
  await admin.close();
  await fleet.cli("vm delete mover");
  await fleet.cli("volume delete loose");
  await fleet.cli("pool delete second");
});

test("a host's page lists the drives that its agent finds", { tag: "@long" }, async ({ admin }) => {
  const answered = admin.waitForResponse(/\/hosts\/[^/]+\/disks/);
  await admin.goto("/hosts/h1/drives");
  const { drives, errors } = await (await answered).json();
  expect(errors).toEqual([]);
  await expect(admin.getByRole("heading", { name: "Thin pools", exact: true })).toBeVisible();
  for (const { name } of drives) {
    await expect(admin.getByRole("cell", { name, exact: true }).first()).toBeVisible();
  }
});

test("an LVM pool is created, and offered for a host's drives", { tag: "@long" }, async ({
  admin,
}) => {
  const dialog = admin.getByRole("dialog");
  await admin.goto("/pools");
  await admin.getByRole("button", { name: "Create pool" }).click();
  await dialog.getByLabel("Name").fill("thin");
  await dialog.getByLabel("Type").selectOption("lvm-thin");
  await dialog.getByLabel("Volume group").fill("novacron-missing");
  await dialog.getByLabel("Thin pool", { exact: true }).fill("data");
  await dialog.getByRole("button", { name: "Save" }).click();
  await expect(admin.getByText("cannot use novacron-missing/data").first()).toBeVisible();
  // The drives are those of the machine that runs the test, so none is formatted.
  await admin.goto("/hosts/h1/drives");
  await admin.getByRole("button", { name: "Format for a pool" }).click();
  await expect(dialog.getByLabel("Pool", { exact: true })).toHaveValue("thin");
  await expect(dialog.getByLabel("Encrypt the pool")).toBeVisible();
  await dialog.getByLabel("Add to the existing pool").check();
  await expect(dialog.getByLabel("Encrypt the pool")).toBeHidden();
  await admin.goto("/pools");
  await remove(admin, "pool", "thin");
});

test("an iSCSI pool is created, and edited without its password", { tag: "@long" }, async ({
  admin,
  fleet,
  errors,
}) => {
  errors.allow(/status of 422/);
  const dialog = admin.getByRole("dialog");
  const field = (label: string) => dialog.getByLabel(label, { exact: true });
  const save = () => dialog.getByRole("button", { name: "Save" }).click();
  await admin.goto("/pools");
  await admin.getByRole("button", { name: "Create pool" }).click();
  await field("Name").fill("san");
  await field("Type").selectOption("iscsi");
  await field("Portals").fill("san.example.com");
  await field("Target").fill("iqn.2027-01.com.example:vms");
  await field("LUN").fill("3");
  await field("CHAP user").fill("novacron");
  await field("CHAP password").fill("correct-horse-1");
  await field("Encryption passphrase").fill("short");
  // No host has this label, so the machine that runs the test logs in nowhere.
  await field("Host labels").fill("san=none");
  await save();
  await expect(field("Portals")).toHaveAttribute("aria-invalid", "true");
  await field("Portals").fill("192.0.2.10");
  await save();
  await expect(field("Encryption passphrase")).toHaveAttribute("aria-invalid", "true");
  await field("Encryption passphrase").fill("a-passphrase-of-32-characters-or-more");
  await save();
  await admin.getByRole("button", { name: "Actions for san" }).click();
  await admin.getByRole("menuitem", { name: "Edit" }).click();
  await expect(field("Target")).toBeDisabled();
  await field("Portals").fill("192.0.2.10, 192.0.2.11");
  await save();
  await expect(dialog).toBeHidden();
  const { backend } = JSON.parse(await fleet.cli("-o json pool show san")).spec;
  expect(backend).toMatchObject({ portals: ["192.0.2.10", "192.0.2.11"], lun: 3 });
  await remove(admin, "pool", "san");
});
