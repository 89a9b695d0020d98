// The keyboard shortcuts that work on every page, and the dialog that lists them.

import { useRef } from "react";
import { useNavigate } from "react-router";
import { isPlainKey, useKeyDown } from "~/lib/hooks";
import { Dialog } from "~/ui";
import { useNavigation } from "./navigation";

/** The keys that open the command palette, as this platform writes them. */
export const PALETTE_KEYS = navigator.userAgent.includes("Mac") ? "⌘ K" : "Ctrl K";

/** A dialog or drawer of the shell. */
export type ShellPanel = "palette" | "operations" | "shortcuts" | "navigation";

/** Handles the shortcuts that `ShortcutsDialog` lists. */
export function useShellShortcuts(open: (panel: ShellPanel) => void) {
  const navigate = useNavigate();
  const { pages } = useNavigation();
  const previousKey = useRef("");
  useKeyDown((event) => {
    const page = previousKey.current === "g" && pages.find((it) => it.key === event.key);
    const key = isPlainKey(event) ? event.key : "";
    previousKey.current = key;
    if (event.key === "k" && (event.ctrlKey || event.metaKey)) open("palette");
    else if (key && page) navigate(page.to);
    else if (key === "o") open("operations");
    else if (key === "?") open("shortcuts");
    else return;
    event.preventDefault();
  });
}

/** Lists the keyboard shortcuts. */
export function ShortcutsDialog({ onClose }: { onClose: () => void }) {
  const shortcuts = [
    ["Open the command palette", PALETTE_KEYS],
    ["Search the current list", "/"],
    ["Show operations", "o"],
    ["Show keyboard shortcuts", "?"],
    ...useNavigation()
      .pages.filter((it) => it.key)
      .map((it) => [`Go to ${it.label}`, `g then ${it.key}`]),
  ];
  return (
    <Dialog title="Keyboard shortcuts" onClose={onClose}>
      {shortcuts.map(([action, keys]) => (
        <p key={keys} className="spread">
          {action}
          <kbd>{keys}</kbd>
        </p>
      ))}
    </Dialog>
  );
}
