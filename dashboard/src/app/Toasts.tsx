// Displays notifications.

import { X } from "lucide-react";
import { createPortal } from "react-dom";
import { dismissToast, toasts } from "~/lib/toast";
import { Button, Notice, openDialogs } from "~/ui";

/** The notifications. They move into an open dialog, which would otherwise cover them. */
export function Toasts() {
  const items = toasts.useValue();
  return createPortal(
    <section className="toasts" aria-label="Notifications" aria-live="polite">
      {items.map(({ id, text, tone, undo }) => (
        <Notice
          key={id}
          tone={tone}
          action={
            <>
              {undo && (
                <Button
                  small
                  onClick={() => {
                    dismissToast(id);
                    undo();
                  }}
                >
                  Undo
                </Button>
              )}
              <Button
                variant="ghost"
                small
                iconOnly
                icon={X}
                aria-label="Dismiss"
                onClick={() => dismissToast(id)}
              />
            </>
          }
        >
          {text}
        </Notice>
      ))}
    </section>,
    openDialogs.useValue().at(-1) ?? document.body,
  );
}
