// Buttons, and links that look like buttons.

import { LoaderCircle, type LucideIcon } from "lucide-react";
import { type ComponentProps, useState } from "react";
import { Link } from "react-router";
import { type Permission, useDenial } from "~/api";
import { Popover } from "./overlay/Popover";

/** Properties of `Button`. */
export interface ButtonProps extends ComponentProps<"button"> {
  variant?: "primary" | "danger" | "ghost";
  small?: boolean;
  icon?: LucideIcon;
  /** Shows the label only as a tooltip and to screen readers. */
  iconOnly?: boolean;
  /** Makes the button a link to this page. */
  to?: string;
  busy?: boolean;
  /** Disables the button, with an explanation, if the user lacks this permission. */
  needs?: Permission;
  /** Disables the button and explains why. */
  disabledReason?: string | false | null;
}

/** A button. While disabled it can still be focused, so keyboard users can read the reason. */
export function Button({ needs, ...props }: ButtonProps) {
  return needs ? <GuardedButton needs={needs} {...props} /> : <PlainButton {...props} />;
}

function GuardedButton({ needs, disabledReason, ...props }: ButtonProps) {
  return <PlainButton {...props} disabledReason={useDenial(needs) ?? disabledReason} />;
}

function PlainButton({
  variant,
  small,
  icon: Icon,
  iconOnly,
  to,
  busy,
  disabled,
  disabledReason,
  children,
  className = "",
  onClick,
  ...rest
}: ButtonProps) {
  const [anchor, setAnchor] = useState<HTMLElement>();
  const blocked = Boolean(disabled || busy || disabledReason);
  const tooltip = disabledReason || (iconOnly && !rest["aria-haspopup"] && children);
  const look = {
    className: `button ${className}`,
    "data-variant": variant,
    "data-small": small || undefined,
    "data-icon-only": iconOnly || undefined,
  };
  const content = (
    <>
      {busy ? <LoaderCircle className="spin" /> : Icon && <Icon />}
      {iconOnly ? <span className="visually-hidden">{children}</span> : children}
    </>
  );
  if (to && !blocked)
    return (
      <Link to={to} aria-label={rest["aria-label"]} {...look}>
        {content}
      </Link>
    );
  return (
    <>
      <button
        type="button"
        {...look}
        aria-disabled={blocked || undefined}
        aria-description={disabledReason || undefined}
        onClick={(event) => {
          if (blocked) return event.preventDefault();
          setAnchor(undefined);
          onClick?.(event);
        }}
        onPointerEnter={(event) => setAnchor(event.currentTarget)}
        onPointerLeave={() => setAnchor(undefined)}
        onFocus={(event) => setAnchor(event.currentTarget)}
        onBlur={() => setAnchor(undefined)}
        {...rest}
      >
        {content}
      </button>
      {anchor && tooltip && (
        <Popover anchor={anchor} placement="top" role="tooltip" className="tooltip">
          {tooltip}
        </Popover>
      )}
    </>
  );
}
