// The list of sites.

import { MapPin, Plus } from "lucide-react";
import { useMemo } from "react";
import { Link } from "react-router";
import { IDLE_POLL_MS, useList } from "~/api";
import { formatNumber, MISSING, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import {
  Badge,
  Button,
  type Column,
  EmptyState,
  Labels,
  Page,
  SearchInput,
  Select,
  StateBadge,
  Table,
} from "~/ui";
import { firstProblem, HEALTHS, matchesSearch, problemsFirst, type Site } from "./sites";
import { hostLossAnswer } from "./survival";
import { useSiteActions } from "./useSiteActions";

// In a large fleet, some VM changes every second. Reading all sites that often would be wasteful.
const READ_OPTIONS = { all: true, live: ["site", "host"], pollMs: IDLE_POLL_MS };

const siteId = (site: Site) => site.id;

function count(header: string, key: "vms" | "ha_vms"): Column<Site> {
  const value = (site: Site) => site.status[key];
  return { header, width: 84, align: "end", secondary: true, sortBy: value, cell: value };
}

const COLUMNS: Column<Site>[] = [
  {
    header: "Name",
    width: 160,
    sortBy: (it) => it.name,
    cell: (it) => <Link to={paths.site(it.name)}>{it.name}</Link>,
  },
  {
    header: "Health",
    width: 130,
    sortBy: (it) => HEALTHS.indexOf(it.status.health),
    cell: (it) => <StateBadge state={it.status.health} />,
  },
  {
    header: "Connected",
    width: 110,
    secondary: true,
    sortBy: (it) => it.status.connected,
    cell: ({ status }) => `${status.connected} of ${status.host_count}`,
  },
  count("VMs", "vms"),
  count("HA VMs", "ha_vms"),
  {
    header: "Survives a host's loss",
    width: 180,
    secondary: true,
    sortBy: (it) => hostLossAnswer(it.status).label,
    cell: ({ status }) => {
      const { tone, label } = hostLossAnswer(status);
      return <Badge tone={tone}>{label}</Badge>;
    },
  },
  { header: "Problem", secondary: true, cell: (it) => firstProblem(it.status) ?? MISSING },
  { header: "Labels", width: 140, secondary: true, cell: (it) => <Labels labels={it.labels} /> },
];

/** Lists sites, those with a problem first, with the filters in the URL. */
export default function SiteListPage() {
  const list = useList("/api/v1/sites", {}, READ_OPTIONS);
  const [search, setSearch] = useUrlState("q");
  const [health, setHealth] = useUrlState("health");
  const { items, dialog, create } = useSiteActions();
  const sorted = useMemo(() => problemsFirst(list.items), [list.items]);
  const found = useMemo(() => sorted.filter((it) => matchesSearch(it, search)), [sorted, search]);
  const inState = (state: string) => found.filter((it) => it.status.health === state);
  const rows = health ? inState(health) : found;
  const states = HEALTHS.map((value) => ({
    value,
    label: `${sentenceCase(value)} (${formatNumber(inState(value).length)})`,
  }));
  const empty =
    list.items.length > 0 ? (
      <EmptyState title="No sites match">Change the search or the filter.</EmptyState>
    ) : (
      <EmptyState icon={MapPin} title="No sites yet">
        The hosts of a site, such as a shop, restart each other's VMs and work without the uplink.
      </EmptyState>
    );
  return (
    <Page
      title="Sites"
      actions={
        <Button variant="primary" icon={Plus} needs={["write", "sites"]} onClick={create}>
          Create site
        </Button>
      }
    >
      <div className="toolbar">
        <SearchInput
          label="Search sites"
          placeholder="Name, description, label or host"
          value={search}
          onChange={setSearch}
        />
        <Select
          label="Health"
          value={health}
          onChange={setHealth}
          options={[{ value: "", label: "All states" }, ...states]}
        />
        {!list.isPending && <span className="muted">{plural(rows.length, "site")}</span>}
      </div>
      <Table
        fill
        label="Sites"
        list={list}
        rows={rows}
        rowKey={siteId}
        columns={COLUMNS}
        actions={items}
        empty={empty}
      />
      {dialog}
    </Page>
  );
}
