// The queue of short notifications that the shell displays.

import { createStore } from "./store";

/** The meaning of a colour. */
export type Tone = "neutral" | "ok" | "info" | "warn" | "danger";

const TOASTS_MAX = 4;
const VISIBLE_MS = 5000;
let nextId = 0;

/** The visible notifications, oldest first. */
export const toasts = createStore<{ id: number; text: string; tone: Tone }[]>([]);

/** Removes a notification. */
export function dismissToast(id: number) {
  toasts.set(toasts.get().filter((it) => it.id !== id));
}

/** Shows a notification. Warnings and errors stay until they are dismissed. */
export function toast(text: string, tone: Tone = "ok") {
  const id = nextId++;
  const others = toasts.get().filter((it) => it.text !== text);
  toasts.set([...others, { id, text, tone }].slice(-TOASTS_MAX));
  if (tone !== "danger" && tone !== "warn") setTimeout(() => dismissToast(id), VISIBLE_MS);
}
