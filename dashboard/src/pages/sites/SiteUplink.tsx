// The transfers on a site's uplink, and its traffic in the current month.

import { type Schema, useApi } from "~/api";
import { formatBitrate, formatBytes, formatDuration, MISSING, sentenceCase } from "~/lib/format";
import { Badge, Card, type Column, EmptyState, Loaded, Properties, Section, Table } from "~/ui";

type Transfer = Schema<"QueuedTransfer"> & { position: number };

function TransferState({ is_late, is_held }: Transfer) {
  if (is_late) return <Badge tone="danger">late</Badge>;
  return is_held ? <Badge tone="warn">held</Badge> : <Badge>running</Badge>;
}

function InterfaceState({ is_failed, is_active }: Schema<"UplinkInterface">) {
  if (is_failed) return <Badge tone="danger">failed</Badge>;
  return is_active ? <Badge tone="ok">active</Badge> : <Badge>standby</Badge>;
}

const COLUMNS: Column<Transfer>[] = [
  { header: "Transfer", cell: (it) => `${sentenceCase(it.class)} ${it.direction}` },
  { header: "VM", cell: (it) => it.vm ?? MISSING },
  { header: "Host", secondary: true, cell: (it) => it.host },
  {
    header: "Left",
    width: 100,
    align: "end",
    secondary: true,
    cell: (it) => formatBytes(it.remaining),
  },
  {
    header: "Rate",
    width: 110,
    align: "end",
    secondary: true,
    cell: (it) => formatBitrate(it.rate),
  },
  { header: "Ends in", width: 100, align: "end", cell: (it) => formatDuration(it.ends_in_ms) },
  {
    header: "Due in",
    width: 100,
    align: "end",
    secondary: true,
    cell: (it) => formatDuration(it.due_in_ms),
  },
  { header: "State", width: 100, cell: (it) => <TransferState {...it} /> },
];

/** Shows the queue of the uplink of `site`. */
export function SiteUplink({ site }: { site: string }) {
  const query = useApi("/api/v1/sites/{site}/uplink", { path: { site } }, { pollMs: 5_000 });
  return (
    <Section title="Uplink">
      <Loaded query={query}>
        {({ queue, traffic, interfaces, quota_used_percent: used }) => (
          <>
            {interfaces.length > 0 && (
              <Card title="Interfaces">
                <Properties
                  items={interfaces.map((it) => [
                    `${it.host} ${it.interface}`,
                    <InterfaceState key={it.interface} {...it} />,
                  ])}
                />
              </Card>
            )}
            <Table
              wrapOnPhone
              label="Transfers"
              rows={queue.transfers.map((it, position) => ({ ...it, position }))}
              rowKey={(it) => String(it.position)}
              columns={COLUMNS}
              empty={
                <EmptyState title="No transfers">
                  Backups, replicas, images and migrations appear here while they cross the uplink.
                </EmptyState>
              }
            />
            {used != null && (
              <Card title="Monthly quota">
                {used < 100 ? `${used} % used` : "Spent. Large transfers wait until it renews."}
              </Card>
            )}
            <Card title="Traffic this month">
              <Properties
                items={Object.entries({ other: 0, ...traffic }).map(([name, bytes]) => [
                  sentenceCase(name),
                  formatBytes(bytes),
                ])}
              />
            </Card>
          </>
        )}
      </Loaded>
    </Section>
  );
}
