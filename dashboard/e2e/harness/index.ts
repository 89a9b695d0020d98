// Playwright fixtures. Specs import `test` and `expect` from here.

import { type BrowserContext, test as base, expect, type Page } from "@playwright/test";
import { BrowserErrors } from "./errors";
import { Fleet } from "./fleet";

export { expectAccessible } from "./accessibility";
export { OUTAGE } from "./errors";
export { expect };

interface Fixtures {
  fleet: Fleet;
  /** Fails the test at its end if a page had an error that was not allowed. */
  errors: BrowserErrors;
  /** Opens a blank page with its own cookies, logged in at `member` (default: m1). */
  logIn: (user: string, member?: string, fleet?: Fleet) => Promise<Page>;
  /** Answers the request for the password that precedes the first credential of a login. */
  confirmLogin: (page: Page, password: string) => Promise<void>;
  /** A page of `administrator`, who may do everything. */
  admin: Page;
  /** A page of `viewer`, who may read everything except secrets. */
  viewer: Page;
  /** A page of `shop-operator`, whose only role is operator of the project `shop`. */
  projectUser: Page;
}

/** Each user's latest `device` value. With it a member allows 100 logins in a row instead of 20. */
const devices = new Map<string, string>();

/** Playwright's `test` with a real fleet. The built-in `page` is not logged in. */
export const test = base.extend<Fixtures>({
  // biome-ignore lint/correctness/noEmptyPattern: Playwright reads dependencies from the pattern.
  fleet: async ({}, use) => {
    const fleet = new Fleet();
    await use(fleet);
    await fleet.restartKilled();
  },
  // biome-ignore lint/correctness/noEmptyPattern: Playwright reads dependencies from the pattern.
  errors: async ({}, use) => {
    const errors = new BrowserErrors();
    await use(errors);
    expect(errors.unexpected(), "errors in the browser").toEqual([]);
  },
  baseURL: ({ fleet }, use) => use(fleet.url()),
  context: async ({ context, errors }, use) => {
    await errors.watch(context);
    await use(context);
  },
  logIn: async ({ browser, fleet: shared, errors }, use) => {
    const contexts: BrowserContext[] = [];
    await use(async (user, member, fleet = shared) => {
      const account = `${user}@${fleet.name}`;
      const baseURL = fleet.url(member);
      const context = await browser.newContext({ baseURL });
      contexts.push(context);
      await errors.watch(context);
      const response = await context.request.post("/api/v1/auth/login", {
        data: { user, password: fleet.password, cookie: true, device: devices.get(account) },
        headers: { origin: baseURL },
        failOnStatusCode: true,
      });
      devices.set(account, (await response.json()).device);
      // The login page normally records this. An expiry of 0 makes the first page renew the tokens.
      const localStorage = [{ name: "novacron.login-expiry", value: "0" }];
      await context.setStorageState({
        cookies: await context.cookies(),
        origins: [{ origin: baseURL, localStorage }],
      });
      return context.newPage();
    });
    await Promise.all(contexts.map((context) => context.close()));
  },
  confirmLogin: ({ errors }, use) =>
    use(async (page, password) => {
      errors.allow(/status of 403/);
      const dialog = page.getByRole("dialog", { name: "Confirm your identity" });
      await dialog.getByLabel("Your password").fill(password);
      await dialog.getByRole("button", { name: "Continue" }).click();
      await expect(dialog).toBeHidden();
    }),
  admin: async ({ logIn }, use) => use(await logIn("administrator")),
  viewer: async ({ logIn }, use) => use(await logIn("viewer")),
  projectUser: async ({ logIn }, use) => use(await logIn("shop-operator")),
});
