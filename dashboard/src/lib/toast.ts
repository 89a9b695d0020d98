// The queue of short notifications that the shell displays.

import { createStore } from "./store";

/** The meaning of a colour. */
export type Tone = "neutral" | "ok" | "info" | "warn" | "danger";

const TOASTS_MAX = 4;
const VISIBLE_MS = 5000;
const UNDO_MS = 15_000;
let nextId = 0;

/** The visible notifications, oldest first. */
export const toasts = createStore<{ id: number; text: string; tone: Tone; undo?: () => void }[]>(
  [],
);

/** Removes a notification. */
export function dismissToast(id: number) {
  toasts.set(toasts.get().filter((it) => it.id !== id));
}

/** Shows a notification. Warnings and errors stay until they are dismissed. */
export function toast(text: string, tone: Tone = "ok", undo?: () => void) {
  const id = nextId++;
  const others = toasts.get().filter((it) => it.text !== text);
  toasts.set([...others, { id, text, tone, undo }].slice(-TOASTS_MAX));
  if (tone !== "danger" && tone !== "warn")
    setTimeout(() => dismissToast(id), undo ? UNDO_MS : VISIBLE_MS);
}
