// Content that floats beside another element.

import { autoUpdate, computePosition, flip, offset, type Placement, shift } from "@floating-ui/dom";
import { type ComponentProps, useLayoutEffect, useRef } from "react";

/** Shows its children in the browser's top layer, where no table or dialog clips them. */
export function Popover({
  anchor,
  placement,
  ...rest
}: ComponentProps<"div"> & { anchor: HTMLElement; placement: Placement }) {
  const ref = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const element = ref.current;
    if (!element) return;
    element.togglePopover(true);
    return autoUpdate(anchor, element, async () => {
      const middleware = [offset(4), flip(), shift({ padding: 8, crossAxis: true })];
      const { x, y } = await computePosition(anchor, element, {
        placement,
        middleware,
        strategy: "fixed",
      });
      Object.assign(element.style, { left: `${x}px`, top: `${y}px` });
    });
  }, [anchor, placement]);
  return <div ref={ref} popover="manual" {...rest} />;
}
