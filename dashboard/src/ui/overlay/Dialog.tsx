// Modal dialogs and side panels. The native element traps and restores the focus.

import { X } from "lucide-react";
import { type ReactNode, useLayoutEffect, useRef } from "react";
import { createPortal } from "react-dom";
import { createStore } from "~/lib/store";
import { Button } from "../Button";

/** The open dialogs, topmost last. Everything outside the topmost one is inert. */
export const openDialogs = createStore<HTMLElement[]>([]);

/** Properties of `Dialog`. */
export interface DialogProps {
  title: string;
  onClose: () => void;
  wide?: boolean;
  /** Shows a panel at an edge of the window, which a click outside closes. */
  side?: "left" | "right" | "top";
  footer?: ReactNode;
  children?: ReactNode;
}

/** A dialog that is open while it is mounted. */
export function Dialog({ title, onClose, wide, side, footer, children }: DialogProps) {
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = ref.current;
    if (!dialog) return;
    dialog.showModal();
    (dialog.querySelector<HTMLElement>(":is(input, select, textarea):enabled") ?? dialog).focus();
    openDialogs.set([...openDialogs.get(), dialog]);
    return () => {
      dialog.close();
      openDialogs.set(openDialogs.get().filter((it) => it !== dialog));
    };
  }, []);
  return createPortal(
    <dialog
      ref={ref}
      tabIndex={-1}
      className="dialog"
      aria-label={title}
      data-wide={wide || undefined}
      data-side={side}
      onCancel={(event) => {
        // File inputs and nested dialogs also send this event.
        if (event.target !== event.currentTarget) return;
        event.preventDefault();
        onClose();
      }}
      onPointerDown={(event) => side && event.target === event.currentTarget && onClose()}
    >
      <div className="dialog-header">
        <h2>{title}</h2>
        <Button variant="ghost" small iconOnly icon={X} aria-label="Close" onClick={onClose} />
      </div>
      <div className="dialog-body stack">
        {children}
        {footer && <div className="form-actions">{footer}</div>}
      </div>
    </dialog>,
    document.body,
  );
}
