// Consoles of a real guest with two viewers, before and after a migration.

import type { Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./harness";

const VM = "shared-console";
const consoleOf = (page: Page) => page.getByRole("region", { name: "Console" });
const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });

async function paste(page: Page, command: string) {
  await expect(consoleOf(page).getByRole("status")).toHaveText("Connected");
  await button(page, "Paste").click();
  await page.getByRole("textbox", { name: "Text" }).fill(`${command}\n`);
  await button(page, "Send").click();
}

test("consoles are shared, follow a migration and control the guest", async ({ admin, fleet }) => {
  await fleet.createVm(VM);
  await fleet.waitForSerial(VM);
  await admin.goto(`/vms/default/${VM}/console?console=serial`);
  // A 24-bit colour makes xterm.js write an inline style, which the CSP would block.
  await paste(admin, String.raw`printf '\033[38;2;250;200;100m%s\033[0m\n' early$((6*7))`);
  await expect(admin.getByText("early42")).toHaveCSS("color", "rgb(250, 200, 100)");

  const [popup] = await Promise.all([
    admin.waitForEvent("popup"),
    button(admin, "Pop out").click(),
  ]);
  await expect(consoleOf(popup)).toContainText("early42");
  await paste(popup, "echo shared$((6*7))");
  await expect(consoleOf(admin)).toContainText("shared42");

  await button(popup, "VNC").click();
  await expect(popup.getByRole("application")).toBeInViewport({ ratio: 0.99 });
  await expectAccessible(popup);
  await fleet.cli(`vm migrate ${VM}`);
  await paste(popup, "echo Moved$((6*7)) >/dev/ttyS0");
  await expect(consoleOf(admin)).toContainText("Moved42");

  // The source host cleans up after the guest has moved.
  const migration = async () =>
    (await fleet.json<{ migration?: object }>(`vm show ${VM}`)).migration;
  await expect.poll(migration).toBeFalsy();
  await button(popup, "Change CD").click();
  await popup.getByLabel("CD drive 1").selectOption({ label: "shell" });
  await button(popup, "Save").click();
  await expect(popup.getByRole("dialog")).toBeHidden();
  const { id } = await fleet.json<{ id: string }>("image show shell");
  expect(await fleet.json(`vm show ${VM}`)).toMatchObject({ spec: { cdroms: [{ image: id }] } });

  // Markup from the guest stays text, on the console and in the guest agent's answers.
  await paste(admin, `hostname "<b>guest$((6*7))</b>"; hostname`);
  await expect(consoleOf(admin)).toContainText("<b>guest42</b>");
  await admin.goto(`/vms/default/${VM}/guest`);
  await button(admin, "Ask the guest").click();
  await expect(admin.getByRole("main")).toContainText("<b>guest42</b>");

  await popup.close();
  await admin.close();
  await fleet.cli(`vm delete ${VM}`);
});
