// Decides which lines of a table are in the DOM, and keeps them in place during updates.

import { useVirtualizer } from "@tanstack/react-virtual";
import { useLayoutEffect, useRef } from "react";

/** Must equal `--row-height` in the style sheet. */
const ROW_HEIGHT_PX = 36;

/** Returns the range of `lines` to render, and the space that the others take. */
export function useViewport(lines: readonly { key: string }[]) {
  const ref = useRef<HTMLDivElement>(null);
  const items = useVirtualizer({
    count: lines.length,
    getScrollElement: () => ref.current,
    estimateSize: () => ROW_HEIGHT_PX,
    overscan: 8,
  }).getVirtualItems();

  // When lines come or go above the first visible one, scroll by as much, so that it does not move.
  const previous = useRef(lines);
  useLayoutEffect(() => {
    const before = previous.current;
    previous.current = lines;
    if (!ref.current?.scrollTop) return;
    const oldIndex = Math.floor(ref.current.scrollTop / ROW_HEIGHT_PX);
    const newIndex = lines.findIndex((line) => line.key === before[oldIndex]?.key);
    if (newIndex >= 0 && newIndex !== oldIndex)
      ref.current.scrollTop += (newIndex - oldIndex) * ROW_HEIGHT_PX;
  }, [lines]);

  const start = items[0]?.index ?? 0;
  const end = start + items.length;
  return {
    ref,
    start,
    end,
    abovePx: start * ROW_HEIGHT_PX,
    belowPx: (lines.length - end) * ROW_HEIGHT_PX,
  };
}
