// A VM's recent events.

import { useApi } from "~/api";
import { EmptyState, Loaded, Section, Table, Time } from "~/ui";
import type { Vm } from "./vm";

const EVENTS_MAX = 200;

/** Lists the VM's events, newest first. */
export function EventsTab({ vm }: { vm: Vm }) {
  const events = useApi(
    "/api/v1/events",
    { query: { project: vm.project, object_id: vm.id, limit: EVENTS_MAX } },
    { live: ["vm"] },
  );
  return (
    <Section title="Recent events">
      <Loaded query={events}>
        {({ items }) => (
          <Table
            fill
            label="Events"
            rows={[...items].reverse()}
            rowKey={(it) => `${it.index}.${it.ordinal}`}
            empty={<EmptyState title="No recent events" />}
            columns={[
              { header: "Time", width: 110, cell: (it) => <Time at={it.at} /> },
              {
                header: "Event",
                width: 200,
                secondary: true,
                cell: (it) => <span className="mono">{it.kind}</span>,
              },
              { header: "Message", cell: (it) => <span title={it.message}>{it.message}</span> },
              { header: "Actor", width: 180, secondary: true, cell: (it) => it.actor },
            ]}
          />
        )}
      </Loaded>
    </Section>
  );
}
