// The light or dark theme, which follows the system unless the user chooses one.

import { createStore } from "./store";

/** A theme that the user can choose. */
export type ThemeChoice = "system" | "light" | "dark";

const KEY = "novacron.theme";
const DARK = "(prefers-color-scheme: dark)";
const current = createStore<{ choice: ThemeChoice; theme: "light" | "dark" }>({
  choice: "system",
  theme: "light",
});

function apply() {
  const stored = localStorage.getItem(KEY);
  const choice = stored === "light" || stored === "dark" ? stored : "system";
  const system = matchMedia(DARK).matches ? "dark" : "light";
  const theme = choice === "system" ? system : choice;
  document.documentElement.dataset.theme = theme;
  current.set({ choice, theme });
}

/** Applies the theme now, and again when the system or another tab changes it. */
export function followTheme() {
  apply();
  matchMedia(DARK).addEventListener("change", apply);
  addEventListener("storage", apply);
}

/** Stores and applies the user's choice. */
export function setTheme(choice: ThemeChoice) {
  localStorage.setItem(KEY, choice);
  apply();
}

/** Returns the user's choice and the theme in effect. */
export const useTheme = current.useValue;
