// General React hooks for time, the viewport and the keyboard.

import { useEffect, useEffectEvent, useState, useSyncExternalStore } from "react";

/** Returns `value` once it has stayed the same for `delayMs`. */
export function useDebounced<T>(value: T, delayMs = 250): T {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), delayMs);
    return () => clearTimeout(timer);
  }, [value, delayMs]);
  return settled;
}

/** Returns the time in milliseconds since the Unix epoch, and renders again every `intervalMs`. */
export function useNow(intervalMs = 10_000): number {
  const [, setTicks] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => setTicks((ticks) => ticks + 1), intervalMs);
    return () => clearInterval(timer);
  }, [intervalMs]);
  return Date.now();
}

function onResize(listener: () => void) {
  addEventListener("resize", listener);
  return () => removeEventListener("resize", listener);
}

/** Whether the window is wider than `widthPx`. */
export function useWiderThan(widthPx: number): boolean {
  return useSyncExternalStore(onResize, () => !matchMedia(`(max-width: ${widthPx}px)`).matches);
}

/** Whether the phone layout is in effect. The style sheets use the same width. */
export function usePhoneLayout(): boolean {
  return !useWiderThan(800);
}

/** Calls `handler` for key presses, except those meant for a dialog or a guest's console. */
export function useKeyDown(handler: (event: KeyboardEvent) => void) {
  const handle = useEffectEvent(handler);
  useEffect(() => {
    const listener = (event: KeyboardEvent) => {
      const captured =
        event.target instanceof Element && event.target.closest("dialog, canvas, .xterm");
      if (!captured && !event.defaultPrevented) handle(event);
    };
    addEventListener("keydown", listener);
    return () => removeEventListener("keydown", listener);
  }, []);
}

/** Whether a key was pressed without a modifier and outside any text field or menu. */
export function isPlainKey(event: KeyboardEvent): boolean {
  const typing =
    event.target instanceof Element &&
    event.target.closest("input:not([type=checkbox]), textarea, select, [role=menu]");
  return !(typing || event.ctrlKey || event.metaKey || event.altKey);
}

/** Runs `action` when the user presses `key` while not typing. */
export function useShortcut(key: string, action: () => void) {
  useKeyDown((event) => {
    if (event.key !== key || !isPlainKey(event)) return;
    event.preventDefault();
    action();
  });
}
