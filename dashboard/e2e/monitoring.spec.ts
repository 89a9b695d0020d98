// Operations, events, audit, alerts, the metrics explorer and the API reference.

import type { Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./harness";

async function choose(page: Page, row: string, name: string) {
  await page.getByRole("button", { name: `Actions for ${row}` }).click();
  await page.getByRole("menuitem", { name }).click();
}

async function create(page: Page, kind: string, fields: Record<string, string>) {
  await page.getByRole("link", { name: `${kind}s` }).click();
  await page.getByRole("button", { name: `Create ${kind}` }).click();
  for (const [label, text] of Object.entries(fields))
    await page.getByRole("dialog").getByLabel(label, { exact: true }).fill(text);
  await page.getByRole("button", { name: "Save" }).click();
}

async function remove(page: Page, kind: string, name: string) {
  await choose(page, name, "Delete");
  await page.getByRole("button", { name: `Delete ${kind}` }).click();
  await expect(page.getByRole("row", { name })).toBeHidden();
}

test("an operation cancelled in the drawer appears in the events and the audit log", {
  tag: "@long",
}, async ({ admin, fleet }) => {
  await admin.goto("/operations");
  await admin.getByRole("button", { name: /^Operations/ }).click();
  // No host has this much memory, so the creation keeps running.
  await fleet.cli("vm create oversized --image shell --memory 900GiB --detach");
  const drawer = admin.getByRole("dialog", { name: "Operations" });
  await drawer.getByRole("button", { name: "Cancel operation on oversized" }).click();
  await admin.getByLabel("Type oversized to confirm").fill("oversized");
  await admin.getByRole("button", { name: "Stop operation" }).click();
  await expect(drawer).toContainText(/Cancelled by .*administrator/);
  await drawer.getByRole("button", { name: "Close" }).click();

  await admin.goto("/events?q=oversized");
  await expect(admin.getByRole("row").nth(1)).toContainText("oversized");

  await admin.goto("/audit?actor=administrator");
  await expect(admin.getByRole("table")).toContainText("cancel");
  await admin.getByRole("button", { name: "Verify" }).click();
  await expect(admin.getByText("audit log is intact")).toBeVisible();
});

test("rules, silences and receivers are created and deleted", { tag: "@long" }, async ({
  admin,
  errors,
}) => {
  errors.allow(/status of 422/);
  await admin.goto("/alerts");
  await create(admin, "rule", {
    Name: "a-hot-host",
    Summary: "<b>Hot</b>",
    Metric: "novacron_host_temperature_celsius",
  });
  await expect(admin.getByLabel("Condition")).toHaveAccessibleDescription(/above/);
  await expectAccessible(admin);
  await admin.getByLabel("Above").fill("200");
  await admin.getByRole("button", { name: "Save" }).click();
  await choose(admin, "a-hot-host", "Disable");
  await expect(admin.getByRole("row", { name: "a-hot-host" })).toContainText(
    /<b>Hot<\/b>.*disabled/,
  );
  await remove(admin, "rule", "a-hot-host");

  await create(admin, "silence", { Name: "router-work", "Matching alerts": "site=edge" });
  await expect(admin.getByRole("row", { name: "router-work" })).toContainText("active");
  await remove(admin, "silence", "router-work");

  await create(admin, "receiver", { Name: "closed-port", URL: "http://127.0.0.1:1/" });
  await choose(admin, "closed-port", "Send test alert");
  await expect(admin.getByText("Cannot deliver the test alert")).toBeVisible();
  await remove(admin, "receiver", "closed-port");
});

test("the explorer charts a query and keeps it in the URL", { tag: "@long" }, async ({
  viewer,
}) => {
  await viewer.goto("/explore");
  await viewer.getByLabel("Metric", { exact: true }).fill("novacron_host_memory_size_bytes");
  await viewer.getByLabel("Group by labels").fill("site");
  await viewer.getByRole("button", { name: "Run query" }).click();
  await expect(viewer).toHaveURL(/group_by=site/);
  await expect(viewer.getByText("site=central").first()).toBeVisible();
  await expectAccessible(viewer);
});

test("the API reference shows a route's permission and schemas", { tag: "@long" }, async ({
  viewer,
}) => {
  await viewer.goto("/reference?q=volumes+resize");
  await viewer.getByText("Grow a detached volume").click();
  await expect(viewer.getByText("write volumes")).toBeVisible();
  await viewer.getByText("ResizeVolume").click();
  await expect(viewer.getByText("size", { exact: true })).toBeVisible();
  await expectAccessible(viewer);
});
