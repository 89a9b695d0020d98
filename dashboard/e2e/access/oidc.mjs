// Logs in through a real OIDC provider. `make test SUITE=integrations` runs this inside a lab's network.
//
//   node oidc.mjs MEMBER_URL USER_IN_GROUP_OPS

import { expect as baseExpect, chromium } from "@playwright/test";

const [baseURL, user] = process.argv.slice(2);
const expect = baseExpect.configure({ timeout: 60_000 });
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium-headless-shell",
  args: ["--no-proxy-server"],
});
try {
  const page = await browser.newPage({ baseURL, ignoreHTTPSErrors: true });
  page.setDefaultTimeout(60_000);
  // The provider's pages import a web font, and the lab has no internet access.
  await page.route(/fonts\.googleapis\.com/, (route) => route.abort());
  const press = (name) => page.getByRole("button", { name }).click();

  await page.goto("/login");
  await press("Use single sign-on");
  await page.getByRole("link", { name: "Cancel" }).click();
  await expect(page.getByText("Single sign-on failed")).toBeVisible();

  await page.goto("/account");
  await press("Use single sign-on");
  await page.locator("[name=login]").fill(user);
  await page.locator("[name=password]").fill("any");
  await press("Sign-in");
  await press("Continue");
  await expect(page.getByRole("main")).toContainText("oidc:ops");
  await expect(page).toHaveURL("/account");
} finally {
  await browser.close();
}
