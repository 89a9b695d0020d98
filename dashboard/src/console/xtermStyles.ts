// Runs xterm.js under a Content-Security-Policy that forbids inline styles.
//
// xterm.js writes <style> elements and `style` attributes. This module redirects both to the CSS
// Object Model, which the policy allows. The `documentOverride` option cannot do that, because the
// scroll bar and the row renderer of xterm.js 6.0 ignore it.

import type { Terminal } from "@xterm/xterm";

/** Opens `terminal` in `parent`, and returns a function that removes its style sheets. */
export function openTerminal(terminal: Terminal, parent: HTMLElement): () => void {
  const sheets: CSSStyleSheet[] = [];
  const createNative = document.createElement.bind(document);

  function createElement(tag: string): HTMLElement {
    if (tag !== "style") return createNative(tag);
    const sheet = new CSSStyleSheet();
    sheets.push(sheet);
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
    return Object.defineProperty(createNative("template"), "textContent", {
      set: (css: string) => sheet.replaceSync(css),
    });
  }

  // Coloured cells are spans, which are created whenever the terminal renders.
  HTMLSpanElement.prototype.setAttribute = setAttribute;
  // All <style> elements are created during `open`.
  Object.assign(document, { createElement });
  try {
    terminal.open(parent);
  } finally {
    Reflect.deleteProperty(document, "createElement");
  }
  return () => {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((it) => !sheets.includes(it));
  };
}

function setAttribute(this: HTMLElement, name: string, value: string) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}
