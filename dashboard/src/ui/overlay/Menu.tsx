// A button that opens a list of actions, following the WAI-ARIA menu button pattern.

import { Check, ChevronDown, Ellipsis, type LucideIcon } from "lucide-react";
import { type KeyboardEvent, useEffect, useId, useState } from "react";
import { useNavigate } from "react-router";
import { type Permission, useDenial } from "~/api";
import { Button, type ButtonProps } from "../Button";
import { Popover } from "./Popover";

/** One action in a menu. */
export interface MenuItem {
  label: string;
  icon?: LucideIcon;
  onSelect?: () => void;
  to?: string;
  needs?: Permission;
  disabledReason?: string | false | null;
  danger?: boolean;
  /** Marks the current one of several choices. */
  checked?: boolean;
}

/** The actions of a menu. False entries are skipped. */
export type MenuItems = readonly (MenuItem | false | null | undefined)[];

function Item({ item, close }: { item: MenuItem; close: () => void }) {
  const navigate = useNavigate();
  const reason = useDenial(item.needs) ?? (item.disabledReason || undefined);
  function select() {
    if (reason) return;
    close();
    item.onSelect?.();
    if (item.to) navigate(item.to);
  }
  return (
    <button
      type="button"
      role="menuitem"
      tabIndex={0}
      aria-label={item.label}
      aria-description={reason}
      aria-disabled={Boolean(reason)}
      aria-current={item.checked}
      data-danger={item.danger || undefined}
      onClick={select}
    >
      {item.icon && <item.icon />}
      <span>
        {item.label}
        {reason && <small>{reason}</small>}
      </span>
      {item.checked && <Check />}
    </button>
  );
}

/** Moves the focus for the arrow keys, Home, End and an item's first letter. */
function moveFocus(event: KeyboardEvent) {
  const items = [...event.currentTarget.querySelectorAll("button")];
  const at = items.indexOf(event.target as HTMLButtonElement);
  const index = { ArrowDown: (at + 1) % items.length, ArrowUp: at - 1, Home: 0, End: -1 }[
    event.key
  ];
  const next =
    index === undefined
      ? [...items.slice(at + 1), ...items].find((it) =>
          it.textContent?.toLowerCase().startsWith(event.key),
        )
      : items.at(index);
  if (!next) return;
  event.preventDefault();
  next.focus();
}

/** A menu named `label`. Its button shows the children, or an ellipsis if there are none. */
export function Menu({
  label,
  items,
  children,
  ...button
}: ButtonProps & { label: string; items: MenuItems }) {
  const id = useId();
  const [anchor, setAnchor] = useState<HTMLElement>();
  useEffect(() => {
    if (!anchor) return;
    const menu = document.getElementById(id);
    menu?.querySelector("button")?.focus({ preventScroll: true });
    const closeIfOutside = ({ target }: Event) => {
      if (![menu, anchor].some((it) => it?.contains(target as Node))) setAnchor(undefined);
    };
    addEventListener("pointerdown", closeIfOutside, true);
    return () => removeEventListener("pointerdown", closeIfOutside, true);
  }, [anchor, id]);
  function close() {
    anchor?.focus();
    setAnchor(undefined);
  }
  function onKeyDown(event: KeyboardEvent) {
    if (event.key !== "Escape" && event.key !== "Tab") return moveFocus(event);
    event.preventDefault();
    close();
  }
  return (
    <>
      <Button
        icon={children ? undefined : Ellipsis}
        iconOnly={!children}
        {...button}
        aria-label={label}
        aria-haspopup="menu"
        aria-expanded={Boolean(anchor)}
        onClick={(event) => setAnchor(anchor ? undefined : event.currentTarget)}
      >
        {children && (
          <>
            <span className="truncate">{children}</span>
            <ChevronDown className="muted" />
          </>
        )}
      </Button>
      {anchor && (
        <Popover
          id={id}
          anchor={anchor}
          placement="bottom-end"
          role="menu"
          aria-label={label}
          className="menu"
          onKeyDown={onKeyDown}
        >
          {items.map((item) => item && <Item key={item.label} item={item} close={close} />)}
        </Popover>
      )}
    </>
  );
}
