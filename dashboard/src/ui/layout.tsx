// The structure of a page: header, tabs, sections, cards and property lists.

import { createContext, type ReactNode, useContext, useEffect, useId } from "react";
import { createPortal } from "react-dom";
import { Link, NavLink } from "react-router";
import { MISSING } from "~/lib/format";
import type { Tone } from "~/lib/toast";

/** The element in the top bar that receives a page's breadcrumbs. */
export const BreadcrumbSlot = createContext<HTMLElement | null>(null);

interface BlockProps {
  title?: ReactNode;
  description?: ReactNode;
  actions?: ReactNode;
  children?: ReactNode;
}

interface PageProps extends BlockProps {
  title: string;
  /** The pages above this one. */
  crumbs?: { label: string; to: string }[];
  badge?: ReactNode;
  /** A `Tabs` element. */
  tabs?: ReactNode;
}

/** The frame of a page. Sets the heading, the breadcrumbs and the window title. */
export function Page({
  title,
  crumbs = [],
  badge,
  description,
  actions,
  tabs,
  children,
}: PageProps) {
  const slot = useContext(BreadcrumbSlot);
  useEffect(() => {
    document.title = `${title} · NovaCron`;
  }, [title]);
  const trail = (
    <ol>
      {crumbs.map(({ label, to }) => (
        <li key={label + to}>
          <Link to={to}>{label}</Link>
        </li>
      ))}
      <li aria-current="page">{title}</li>
    </ol>
  );
  return (
    <div className="page">
      {slot && createPortal(trail, slot)}
      <header className="spread">
        <div>
          <div className="row">
            <h1>{title}</h1>
            {badge}
          </div>
          {description && <div className="muted">{description}</div>}
        </div>
        {actions && <div className="row">{actions}</div>}
      </header>
      {tabs}
      {children}
    </div>
  );
}

function Block({
  className,
  title,
  description,
  actions,
  children,
}: BlockProps & { className: string }) {
  const id = useId();
  return (
    <section className={className} aria-labelledby={title ? id : undefined}>
      {(title || actions) && (
        <header className="spread">
          <div>
            {title && <h2 id={id}>{title}</h2>}
            {description && <div className="muted">{description}</div>}
          </div>
          {actions && <div className="row">{actions}</div>}
        </header>
      )}
      {children}
    </section>
  );
}

/** A titled part of a page. */
export const Section = (props: BlockProps) => <Block className="section" {...props} />;

/** A titled part of a page, with a border. */
export const Card = (props: BlockProps) => <Block className="card" {...props} />;

/** One key figure. Put several in a `grid-stats` element. */
export function Stat({
  label,
  value,
  detail,
  tone,
  children,
}: {
  label: string;
  value: ReactNode;
  detail?: ReactNode;
  tone?: Tone;
  children?: ReactNode;
}) {
  return (
    <div className="card stat">
      <span className="muted">{label}</span>
      <strong data-tone={tone}>{value}</strong>
      {detail && <div className="muted small">{detail}</div>}
      {children}
    </div>
  );
}

/** Links to the views of one page. Each view has its own path. */
export function Tabs({
  label,
  tabs,
}: {
  label: string;
  tabs: readonly { label: string; to: string; count?: number }[];
}) {
  return (
    <nav className="tabs" aria-label={label}>
      {tabs.map((tab) => (
        <NavLink key={tab.to} to={tab.to} end>
          {tab.label}
          {tab.count !== undefined && <span className="count">{tab.count}</span>}
        </NavLink>
      ))}
    </nav>
  );
}

/** A list of names and values. Skips false entries and shows a dash for a missing value. */
export function Properties({
  items,
}: {
  items: readonly (readonly [string, ReactNode] | false | null | undefined)[];
}) {
  return (
    <dl className="properties">
      {items.map(
        (item) =>
          item && (
            <div key={item[0]}>
              <dt>{item[0]}</dt>
              <dd>{item[1] == null || item[1] === "" ? MISSING : item[1]}</dd>
            </div>
          ),
      )}
    </dl>
  );
}
