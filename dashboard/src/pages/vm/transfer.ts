// Downloads, and cancellation of long transfers.

import { useEffect, useRef } from "react";

const URL_LIFETIME_MS = 60_000;

/** Saves `content` to the user's downloads. */
export function saveFile(name: string, content: Blob) {
  const href = URL.createObjectURL(content);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), URL_LIFETIME_MS);
}

/** Returns a function that creates a signal. The newest signal aborts when the component unmounts. */
export function useAbortSignal(): () => AbortSignal {
  const controller = useRef<AbortController>(null);
  useEffect(() => () => controller.current?.abort(), []);
  return () => {
    controller.current = new AbortController();
    return controller.current.signal;
  };
}
