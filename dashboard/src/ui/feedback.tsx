// Loading, empty and error states.

import {
  CircleAlert,
  CircleCheck,
  Inbox,
  Info,
  LoaderCircle,
  type LucideIcon,
  TriangleAlert,
} from "lucide-react";
import type { ReactNode } from "react";
import { ApiError, errorText, isTransient } from "~/api";
import type { Tone } from "~/lib/toast";

const ICONS = {
  neutral: Info,
  info: Info,
  ok: CircleCheck,
  warn: TriangleAlert,
  danger: CircleAlert,
};

/** A highlighted message. Screen readers announce one whose tone is `danger`. */
export function Notice({
  tone = "info",
  title,
  action,
  children,
}: {
  tone?: Tone;
  title?: ReactNode;
  action?: ReactNode;
  children?: ReactNode;
}) {
  const Icon = ICONS[tone];
  return (
    <div className="notice" data-tone={tone} role={tone === "danger" ? "alert" : undefined}>
      <Icon />
      <div className="notice-text">
        {title && <strong className="notice-title">{title}</strong>}
        {children}
      </div>
      {action}
    </div>
  );
}

/** Shows an error with its hint, or nothing if there is no error. */
export function ErrorNotice({ error }: { error: unknown }) {
  if (!error) return null;
  if (!(error instanceof ApiError)) return <Notice tone="danger" title={errorText(error)} />;
  return (
    <Notice tone="danger" title={error.message}>
      {error.hint}
      {error.status >= 500 && error.requestId && <p className="mono">Request {error.requestId}</p>}
    </Notice>
  );
}

/** Says why there is nothing to show, and what to do next. */
export function EmptyState({
  icon: Icon = Inbox,
  title,
  action,
  children,
}: {
  icon?: LucideIcon;
  title: string;
  action?: ReactNode;
  children?: ReactNode;
}) {
  return (
    <div className="empty">
      <span className="empty-icon">
        <Icon />
      </span>
      <strong>{title}</strong>
      {children && <div className="muted">{children}</div>}
      {action && <div className="row">{action}</div>}
    </div>
  );
}

/** A loading indicator. It appears after a moment, so that fast responses do not flicker. */
export function Spinner({ label = "Loading" }: { label?: string }) {
  return (
    <div className="spinner" role="status" aria-busy="true" aria-label={label}>
      <LoaderCircle className="spin" />
    </div>
  );
}

/** Renders a query's data, error or a spinner. The last data stays visible during an outage. */
export function Loaded<Data>({
  query: { data, error },
  children,
}: {
  query: { data: Data | undefined; error: unknown };
  children: (data: Data) => ReactNode;
}) {
  if (error && (data === undefined || !isTransient(error))) return <ErrorNotice error={error} />;
  return data === undefined ? <Spinner /> : children(data);
}
