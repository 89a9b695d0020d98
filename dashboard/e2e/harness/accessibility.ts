// Accessibility checks with axe-core.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { expect, type Page } from "@playwright/test";

const AXE_FILE = createRequire(import.meta.url).resolve("axe-core/axe.min.js");

/** The global that `AXE_FILE` defines in a page. */
declare const axe: typeof import("axe-core");

/**
 * Fails the test, without ending it, if the page has a serious or critical violation in either
 * theme. The page must follow the system's colour scheme, which is the default.
 */
export async function expectAccessible(page: Page): Promise<void> {
  // @axe-core/playwright would load the script four times for each check.
  if (await page.evaluate(() => typeof axe === "undefined"))
    await page.evaluate(readFileSync(AXE_FILE, "utf8"));
  for (const colorScheme of ["dark", "light"] as const) {
    await page.emulateMedia({ colorScheme });
    // Colours in the middle of a transition would give wrong contrast ratios.
    await page.evaluate(async () => {
      await new Promise(requestAnimationFrame);
      for (const animation of document.getAnimations()) {
        if (animation instanceof CSSTransition) animation.finish();
      }
    });
    const violations = await page.evaluate(
      async () => (await axe.run({ resultTypes: ["violations"] })).violations,
    );
    const serious = violations
      .filter(({ impact }) => impact === "serious" || impact === "critical")
      .flatMap(({ id, nodes }) => nodes.map((it) => `${id}: ${it.html}: ${it.failureSummary}`));
    expect.soft(serious, `${page.url()} in the ${colorScheme} theme`).toEqual([]);
  }
}
