// One search box for pages, commands, VMs and hosts.

import { Folder, type LucideIcon, Monitor, Plus, Search, Server } from "lucide-react";
import { type KeyboardEvent, useEffect, useState } from "react";
import { useNavigate } from "react-router";
import { useApi, usePermissions, useProject } from "~/api";
import { useDebounced } from "~/lib/hooks";
import { paths } from "~/lib/paths";
import { Dialog, ErrorNotice, StateBadge } from "~/ui";
import { useNavigation } from "./navigation";
import { THEME_COMMANDS } from "./Sidebar";

const RESULTS_PER_KIND = 8;

interface PaletteEntry {
  label: string;
  icon: LucideIcon;
  detail?: string;
  state?: string;
  to?: string;
  onSelect?: () => void;
}

function useEntries(text: string) {
  const { pages } = useNavigation();
  const { can } = usePermissions();
  const { projects, select } = useProject();
  const q = useDebounced(text, 150);
  const vms = useApi(
    "/api/v1/vm-search",
    { query: { q, all_projects: true, limit: RESULTS_PER_KIND } },
    { enabled: q !== "" },
  );
  const hosts = useApi(
    "/api/v1/hosts",
    { query: { name_prefix: q, limit: RESULTS_PER_KIND } },
    { enabled: /^[a-z0-9-]+$/.test(q) && can("read", "hosts") },
  );
  const commands: PaletteEntry[] = [
    ...pages.map((page) => ({ ...page, detail: "Page" })),
    ...(can("write", "vms") ? [{ label: "Create VM", icon: Plus, to: paths.vmCreate() }] : []),
    ...THEME_COMMANDS,
    { label: "Show all projects", icon: Folder, onSelect: () => select() },
    ...projects.map(({ name }) => ({
      label: `Switch to project ${name}`,
      icon: Folder,
      onSelect: () => select(name),
    })),
  ];
  const entries = commands.filter((it) =>
    text.split(" ").every((word) => it.label.toLowerCase().includes(word)),
  );
  const searching = q !== text || vms.isLoading || hosts.isLoading;
  // Results are appended together, so that the entry under the cursor does not change.
  if (!searching) {
    for (const host of hosts.data?.items ?? [])
      entries.push({
        label: host.name,
        icon: Server,
        detail: "Host",
        state: host.connectivity,
        to: paths.host(host.name),
      });
    for (const vm of vms.data?.items ?? [])
      entries.push({
        label: vm.name,
        icon: Monitor,
        detail: `VM in ${vm.project}`,
        state: vm.state,
        to: paths.vm(vm),
      });
  }
  return { entries, searching, error: vms.error ?? hosts.error };
}

/** The command palette, following the WAI-ARIA combobox pattern. */
export function CommandPalette({ onClose }: { onClose: () => void }) {
  const navigate = useNavigate();
  const [text, setText] = useState("");
  const [cursor, setCursor] = useState(0);
  const { entries, searching, error } = useEntries(text.trim().toLowerCase());
  const active = Math.min(cursor, entries.length - 1);
  useEffect(() => {
    document.getElementById(`palette-${active}`)?.scrollIntoView({ block: "nearest" });
  }, [active]);
  function run(entry: PaletteEntry) {
    onClose();
    entry.onSelect?.();
    if (entry.to) navigate(entry.to);
  }
  function onKeyDown(event: KeyboardEvent) {
    const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
    if (step === undefined || !entries[active]) return;
    event.preventDefault();
    if (step === 0) run(entries[active]);
    else setCursor((active + step + entries.length) % entries.length);
  }
  return (
    <Dialog title="Command palette" side="top" onClose={onClose}>
      <div className="palette-input">
        <Search />
        <input
          role="combobox"
          aria-label="Search"
          aria-expanded={active >= 0}
          aria-controls="palette"
          aria-activedescendant={active >= 0 ? `palette-${active}` : undefined}
          placeholder="Search VMs, hosts, pages and commands"
          maxLength={63}
          spellCheck={false}
          value={text}
          onKeyDown={onKeyDown}
          onChange={(event) => {
            setText(event.target.value);
            setCursor(0);
          }}
        />
        <kbd>Esc</kbd>
      </div>
      <div
        id="palette"
        className="palette-list"
        role="listbox"
        aria-label="Results"
        hidden={active < 0}
      >
        {entries.map((entry, index) => (
          <button
            key={entry.to ?? entry.label}
            id={`palette-${index}`}
            type="button"
            role="option"
            tabIndex={-1}
            aria-selected={index === active}
            onPointerMove={() => setCursor(index)}
            onClick={() => run(entry)}
          >
            <entry.icon />
            {entry.label}
            {entry.state && <StateBadge state={entry.state} />}
            <small>{entry.detail}</small>
          </button>
        ))}
      </div>
      {active < 0 && (
        <p className="empty muted" role="status">
          {searching ? "Searching…" : "No results"}
        </p>
      )}
      <ErrorNotice error={error} />
    </Dialog>
  );
}
