// The list of hosts.

import { Server } from "lucide-react";
import { Link, useNavigate } from "react-router";
import { type Schema, useList } from "~/api";
import { plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { SiteLink } from "~/pages/sites/SiteLink";
import { siteOfHost } from "~/pages/sites/sites";
import {
  Button,
  type Column,
  EmptyState,
  Labels,
  Meter,
  Page,
  SearchInput,
  Select,
  Table,
} from "~/ui";
import { HostState, hostStates } from "./HostState";
import { JoinButton } from "./JoinButton";
import { useHostActions } from "./useHostActions";

type Host = Schema<"HostView">;

function allocation(header: string, key: keyof Schema<"ResourceAmounts">): Column<Host> {
  const share = (host: Host) =>
    host.capacity?.[key] ? host.allocated[key] / host.capacity[key] : 0;
  return {
    header,
    width: 130,
    secondary: true,
    sortBy: share,
    cell: (host) =>
      host.capacity && !host.is_witness && <Meter label={header} value={share(host)} />,
  };
}

const COLUMNS: Column<Host>[] = [
  {
    header: "Name",
    sortBy: (it) => it.name,
    cell: (it) => <Link to={paths.host(it.name)}>{it.name}</Link>,
  },
  {
    header: "State",
    width: 200,
    sortBy: (it) => hostStates(it).join(),
    cell: (it) => <HostState host={it} />,
  },
  {
    header: "Site",
    width: 110,
    secondary: true,
    sortBy: (it) => siteOfHost(it) ?? "",
    cell: (it) => <SiteLink name={siteOfHost(it)} />,
  },
  {
    header: "VMs",
    width: 64,
    align: "end",
    secondary: true,
    sortBy: (it) => it.vms,
    cell: (it) => it.vms,
  },
  allocation("vCPUs allocated", "cpus"),
  allocation("Memory allocated", "memory"),
  allocation("Storage allocated", "disk"),
  { header: "Labels", width: 190, secondary: true, cell: (it) => <Labels labels={it.labels} /> },
];

function matches(host: Host, search: string): boolean {
  const text = [host.name, ...Object.entries(host.labels).map((it) => it.join("="))]
    .join(" ")
    .toLowerCase();
  return search
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));
}

/** Lists hosts, with the filters in the URL. */
export default function HostListPage() {
  const list = useList("/api/v1/hosts", {}, { all: true });
  const [search, setSearch] = useUrlState("q");
  const [site, setSite] = useUrlState("site");
  const [state, setState] = useUrlState("state");
  const { items, dialog } = useHostActions();
  const navigate = useNavigate();
  const sites = [...new Set(list.items.flatMap((it) => siteOfHost(it) || []))].sort();
  const rows = list.items.filter(
    (it) =>
      matches(it, search) &&
      (!site || siteOfHost(it) === site) &&
      (!state || hostStates(it).includes(state)),
  );
  const empty =
    list.items.length > 0 ? (
      <EmptyState title="No hosts match">Change the search or the filters.</EmptyState>
    ) : (
      <EmptyState icon={Server} title="No hosts yet">
        Choose Add host to get the command that joins a machine.
      </EmptyState>
    );
  return (
    <Page
      title="Hosts"
      actions={
        <>
          <Button needs={["read", "join-tokens"]} onClick={() => navigate(paths.unclaimedHosts())}>
            Unclaimed hosts
          </Button>
          <JoinButton kind="host" />
        </>
      }
    >
      <div className="toolbar">
        <SearchInput
          label="Search hosts"
          placeholder="Name or label"
          value={search}
          onChange={setSearch}
        />
        <Select
          label="Site"
          value={site}
          onChange={setSite}
          options={[{ value: "", label: "All sites" }, ...sites]}
        />
        <Select
          label="State"
          value={state}
          onChange={setState}
          options={[
            { value: "", label: "All states" },
            "connected",
            "cordoned",
            "draining",
            "joining",
            "disconnected",
            "down",
            "revoked",
          ]}
        />
        {!list.isPending && <span className="muted">{plural(rows.length, "host")}</span>}
      </div>
      <Table
        fill
        label="Hosts"
        list={list}
        rows={rows}
        rowKey={(it) => it.id}
        columns={COLUMNS}
        actions={items}
        empty={empty}
      />
      {dialog}
    </Page>
  );
}
