// Steps that the access tests share.

import { expect, type Locator, type Page } from "@playwright/test";

/** Finds a button by its whole name. */
export const button = (scope: Page | Locator, name: string) =>
  scope.getByRole("button", { name, exact: true });

/** Fills fields by their labels, then presses a button. */
export async function send(
  scope: Page | Locator,
  label: string,
  fields: Record<string, string> = {},
) {
  for (const [name, value] of Object.entries(fields))
    await scope.getByLabel(name, { exact: true }).fill(value);
  await button(scope, label).click();
}

/** Submits the open dialog and waits until it closes. */
export async function submit(page: Page, label: string, fields?: Record<string, string>) {
  await send(page.getByRole("dialog"), label, fields);
  await expect(page.getByRole("dialog")).toBeHidden();
}

/** Chooses an action in the menu of a table's row. */
export async function choose(page: Page, row: string, name: string) {
  await button(page, `Actions for ${row}`).click();
  await page.getByRole("menuitem", { name, exact: true }).click();
}
