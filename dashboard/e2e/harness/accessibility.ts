// Accessibility checks with axe-core.

import { AxeBuilder } from "@axe-core/playwright";
import { expect, type Page } from "@playwright/test";

/**
 * Fails the test, without ending it, if the page has a serious or critical violation in either
 * theme. The page must follow the system's colour scheme, which is the default.
 */
export async function expectAccessible(page: Page): Promise<void> {
  for (const colorScheme of ["dark", "light"] as const) {
    await page.emulateMedia({ colorScheme });
    // Colours in the middle of a transition would give wrong contrast ratios.
    await page.evaluate(async () => {
      await new Promise(requestAnimationFrame);
      for (const animation of document.getAnimations()) {
        if (animation instanceof CSSTransition) animation.finish();
      }
    });
    // Legacy mode avoids opening a second page, which only cross-origin frames need.
    const axe = new AxeBuilder({ page }).setLegacyMode();
    const { violations } = await axe.options({ resultTypes: ["violations"] }).analyze();
    const serious = violations
      .filter(({ impact }) => impact === "serious" || impact === "critical")
      .flatMap(({ id, nodes }) => nodes.map((it) => `${id}: ${it.html}: ${it.failureSummary}`));
    expect.soft(serious, `${page.url()} in the ${colorScheme} theme`).toEqual([]);
  }
}
