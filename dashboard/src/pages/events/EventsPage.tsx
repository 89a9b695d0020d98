// The most recent events.

import { Activity } from "lucide-react";
import { useState } from "react";
import { type Schema, useApi, useProject } from "~/api";
import { formatDateTime, MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import {
  Button,
  Dialog,
  EmptyState,
  Loaded,
  Page,
  Properties,
  SearchInput,
  Select,
  Table,
  Time,
} from "~/ui";

type EventView = Schema<"EventView">;

function EventDialog({ event, onClose }: { event: EventView; onClose: () => void }) {
  const {
    project,
    object: { id, kind },
  } = event;
  return (
    <Dialog title={`Event ${event.kind}`} wide onClose={onClose}>
      <Properties
        items={[
          ["Message", event.message],
          ["Time", formatDateTime(event.at)],
          ["Actor", event.actor],
          ["Project", project],
          ["Object", `${kind} ${id ?? ""}`],
          ["Log index", event.index],
        ]}
      />
      {id && project && kind === "vm" && (
        <Button to={paths.vm({ project, name: id })}>Show VM</Button>
      )}
      {id && kind === "host" && <Button to={paths.host(id)}>Show host</Button>}
    </Dialog>
  );
}

/** Lists events, newest first. The filters apply to the loaded events. */
export default function EventsPage() {
  const { scope, selected } = useProject();
  const [search, setSearch] = useUrlState("q");
  const [object, setObject] = useUrlState("object");
  const [limit, setLimit] = useUrlState("limit", "200");
  const [shown, setShown] = useState<EventView>();
  const events = useApi(
    "/api/v1/events",
    { query: { ...scope, limit: Number(limit) } },
    { keepPrevious: true },
  );
  const kinds = [...new Set(events.data?.items.map((it) => it.object.kind))].sort();
  const matches = (it: EventView) =>
    (!object || it.object.kind === object) &&
    `${it.kind} ${it.message} ${it.actor}`.toLowerCase().includes(search.toLowerCase());
  return (
    <Page title="Events">
      <div className="toolbar">
        <SearchInput label="Search events" value={search} onChange={setSearch} />
        <Select
          label="Kind of object"
          options={[{ value: "", label: "All objects" }, ...kinds]}
          value={object}
          onChange={setObject}
        />
        <Select
          label="Number of events"
          options={["200", "1000"].map((value) => ({ value, label: `Newest ${value}` }))}
          value={limit}
          onChange={setLimit}
        />
      </div>
      <Loaded query={events}>
        {({ items }) => (
          <Table
            fill
            label="Events"
            rows={items.filter(matches).reverse()}
            rowKey={(it) => `${it.index}.${it.ordinal}`}
            columns={[
              { header: "Time", width: 110, cell: (it) => <Time at={it.at} /> },
              {
                header: "Event",
                width: 190,
                secondary: true,
                cell: (it) => <code>{it.kind}</code>,
              },
              { header: "Message", cell: (it) => <span title={it.message}>{it.message}</span> },
              !selected && {
                header: "Project",
                width: 110,
                secondary: true,
                cell: (it) => it.project ?? MISSING,
              },
              { header: "Actor", width: 160, secondary: true, cell: (it) => it.actor },
            ]}
            actions={(it) => [{ label: "Show details", onSelect: () => setShown(it) }]}
            empty={
              <EmptyState icon={Activity} title="No matching events">
                This page searches the newest {limit} events. The audit log keeps older user
                actions.
              </EmptyState>
            }
          />
        )}
      </Loaded>
      {shown && <EventDialog event={shown} onClose={() => setShown(undefined)} />}
    </Page>
  );
}
