// State that lives outside React and that components can subscribe to.

import { useSyncExternalStore } from "react";

/** Creates a shared value. Components that call `useValue` render again after `set`. */
export function createStore<T>(initial: T) {
  let value = initial;
  const listeners = new Set<() => void>();
  const get = () => value;
  const subscribe = (listener: () => void) => {
    listeners.add(listener);
    return () => void listeners.delete(listener);
  };
  const set = (next: T) => {
    if (Object.is(value, next)) return;
    value = next;
    for (const listener of listeners) listener();
  };
  // biome-ignore lint/correctness/noComponentHookFactories: stores are created once, by their module
  const useValue = () => useSyncExternalStore(subscribe, get);
  return { get, set, subscribe, useValue };
}
