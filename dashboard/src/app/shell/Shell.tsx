// The frame around the pages: sidebar, top bar, and the dialogs that open from them.

import { PanelLeft, Search } from "lucide-react";
import { lazy, Suspense, useEffect, useRef, useState } from "react";
import { Link, Outlet, useLocation, useParams } from "react-router";
import { usePhoneLayout } from "~/lib/hooks";
import { paths } from "~/lib/paths";
import { BreadcrumbSlot, Button, Dialog, Logo, Spinner } from "~/ui";
import { ErrorBoundary } from "../errors";
import { CommandPalette } from "./CommandPalette";
import { ConnectionBanner, ConnectionIndicator } from "./ConnectionStatus";
import { OperationsButton } from "./OperationsButton";
import { Sidebar } from "./Sidebar";
import { PALETTE_KEYS, type ShellPanel, ShortcutsDialog, useShellShortcuts } from "./shortcuts";

const OperationsDrawer = lazy(() => import("~/pages/operations/OperationsDrawer"));

/** The parent route of the ordinary pages. */
export function Shell() {
  const { pathname } = useLocation();
  const { tab: _, ...object } = useParams();
  const phone = usePhoneLayout();
  const main = useRef<HTMLElement>(null);
  const [breadcrumbs, setBreadcrumbs] = useState<HTMLElement | null>(null);
  const [panel, setPanel] = useState<ShellPanel>();
  const close = () => setPanel(undefined);
  useShellShortcuts(setPanel);
  // biome-ignore lint/correctness/useExhaustiveDependencies: runs for each new page
  useEffect(() => {
    setPanel(undefined);
    main.current?.scrollTo({ top: 0 });
    if (!main.current?.contains(document.activeElement)) main.current?.focus();
  }, [pathname]);
  const sidebar = <Sidebar onShowShortcuts={() => setPanel("shortcuts")} />;
  return (
    <div className="shell">
      <a className="button shell-skip" href="#main">
        Skip to content
      </a>
      {!phone && (
        <aside className="shell-sidebar" aria-label="Sidebar">
          <Link to={paths.overview()}>
            <Logo />
          </Link>
          {sidebar}
        </aside>
      )}
      <div className="shell-content">
        <header className="shell-bar">
          {phone && (
            <Button
              variant="ghost"
              iconOnly
              icon={PanelLeft}
              aria-label="Open navigation"
              onClick={() => setPanel("navigation")}
            />
          )}
          <nav ref={setBreadcrumbs} className="shell-breadcrumbs" aria-label="Breadcrumbs" />
          <ConnectionIndicator />
          <OperationsButton onClick={() => setPanel("operations")} />
          <Button className="shell-search" icon={Search} onClick={() => setPanel("palette")}>
            <span className="wide-only">Search</span>
            {!phone && <kbd>{PALETTE_KEYS}</kbd>}
          </Button>
        </header>
        <ConnectionBanner />
        {/* biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll */}
        <main id="main" ref={main} tabIndex={0}>
          <BreadcrumbSlot value={breadcrumbs}>
            <ErrorBoundary resetKey={pathname}>
              {/* The key stops a page's state from carrying over from one object to another. */}
              <Suspense key={JSON.stringify(object)} fallback={<Spinner />}>
                <Outlet />
              </Suspense>
            </ErrorBoundary>
          </BreadcrumbSlot>
        </main>
      </div>
      {panel === "palette" && <CommandPalette onClose={close} />}
      {panel === "shortcuts" && <ShortcutsDialog onClose={close} />}
      {panel === "navigation" && (
        <Dialog title="Navigation" side="left" onClose={close}>
          {sidebar}
        </Dialog>
      )}
      {panel === "operations" && (
        <Dialog title="Operations" side="right" onClose={close}>
          <ErrorBoundary>
            <Suspense fallback={<Spinner />}>
              <OperationsDrawer />
            </Suspense>
          </ErrorBoundary>
        </Dialog>
      )}
    </div>
  );
}
