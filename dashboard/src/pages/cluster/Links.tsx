// The DWCP sessions of the member that serves the page.

import { ArrowLeft } from "lucide-react";
import { Link } from "react-router";
import { IDLE_POLL_MS, type Schema, useApi } from "~/api";
import {
  formatBitrate,
  formatBytes,
  formatDuration,
  formatNumber,
  formatPercent,
} from "~/lib/format";
import { linkQuality } from "~/lib/link-quality";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { LinkCharts } from "~/pages/hosts/LinkCharts";
import {
  Button,
  Card,
  type Column,
  EmptyState,
  Loaded,
  Properties,
  SearchInput,
  Section,
  Stat,
  StateBadge,
  Table,
  TimeRangePicker,
} from "~/ui";

type Session = Schema<"DwcpSession">;

const peerName = (session: Session) => session.peer_name ?? session.peer_id;

function measurement(
  header: string,
  value: (session: Session) => number | undefined,
  format: typeof formatNumber,
): Column<Session> {
  return {
    header,
    align: "end",
    secondary: true,
    sortBy: (it) => value(it) ?? 0,
    cell: (it) => format(value(it)),
  };
}

const COLUMNS: Column<Session>[] = [
  {
    header: "Peer",
    sortBy: peerName,
    cell: (it) => <Link to={`?${new URLSearchParams({ peer: it.peer_id })}`}>{peerName(it)}</Link>,
  },
  { header: "Kind", width: 90, cell: (it) => it.peer_kind },
  {
    header: "Quality",
    cell: (it) => <StateBadge state={linkQuality(it).label} tone={linkQuality(it).tone} />,
  },
  measurement("RTT", (it) => it.rtt_us / 1000, formatDuration),
  measurement("Loss", (it) => it.loss_ppm / 1e6, formatPercent),
  measurement("Predicted", (it) => it.predictions[0]?.bandwidth_bps, formatBitrate),
  measurement("Measured", (it) => it.bandwidth_bps || undefined, formatBitrate),
  measurement("In use", (it) => it.goodput_bps, formatBitrate),
];

function SessionDetails({ session }: { session: Session }) {
  return (
    <>
      <div className="grid-stats">
        <Stat
          label="Round-trip time"
          value={formatDuration(session.rtt_us / 1000)}
          detail={`${formatPercent(session.loss_ppm / 1e6)} packet loss`}
        />
        <Stat
          label="Measured bandwidth"
          value={formatBitrate(session.bandwidth_bps || null)}
          detail={`${formatBitrate(session.goodput_bps)} in use`}
        />
        {session.predictions.map((it) => (
          <Stat
            key={it.ahead_s}
            label={`Predicted in ${it.ahead_s} s`}
            value={formatBitrate(it.bandwidth_bps)}
            detail={it.reason}
          />
        ))}
      </div>
      <div className="split">
        <Table
          label="Traffic classes"
          rows={session.classes}
          rowKey={(it) => it.class}
          columns={[
            { header: "Class", width: 120, cell: (it) => it.class },
            { header: "Sent", width: 100, align: "end", cell: (it) => formatBytes(it.sent_bytes) },
            {
              header: "Queued",
              width: 100,
              align: "end",
              cell: (it) => formatBytes(it.queued_bytes),
            },
            { header: "Why it is not sending", secondary: true, cell: (it) => it.held_because },
          ]}
        />
        <Card title="Transport">
          <Properties
            items={[
              ["Address", `${session.remote_address} (${session.transport})`],
              ["Congestion control", session.congestion],
              ["Reason", session.congestion_reason],
              ["Bandwidth cap", formatBitrate(session.rate_max_bps)],
              ["Compression ratio", formatNumber(session.compression_ratio)],
              ["MTU", `${session.mtu_bytes} bytes`],
              ["Received", formatBytes(session.received_bytes)],
            ]}
          />
        </Card>
      </div>
    </>
  );
}

/** Lists the links, or shows those to the peer named in the URL. */
export function Links() {
  const query = useApi(
    "/api/v1/dwcp/status",
    {},
    { pollMs: IDLE_POLL_MS, live: ["host", "member"] },
  );
  const [peer] = useUrlState("peer");
  const [search, setSearch] = useUrlState("q");
  // Two members can have several sessions with the same addresses.
  const sessions = (query.data?.sessions ?? []).map((it, index) => ({
    ...it,
    key: `${it.peer_id}/${index}`,
  }));
  const selected = sessions.filter((it) => it.peer_id === peer);
  const [first] = selected;
  if (first) {
    return (
      <>
        <Section
          title={`Link to ${peerName(first)}`}
          actions={
            <Button icon={ArrowLeft} to={paths.cluster("links")}>
              All links
            </Button>
          }
        >
          {selected.map((it) => (
            <SessionDetails key={it.key} session={it} />
          ))}
        </Section>
        {first.peer_kind === "host" && (
          <Section title="History, measured by the host" actions={<TimeRangePicker />}>
            <LinkCharts host={peerName(first)} />
          </Section>
        )}
      </>
    );
  }
  return (
    <Section
      title="DWCP links"
      description="From the member that serves this page to hosts and other members. Bandwidth estimates are too low while a link is idle."
      actions={<SearchInput label="Search peers" value={search} onChange={setSearch} />}
    >
      <Loaded query={query}>
        {() => (
          <Table<(typeof sessions)[number]>
            fill
            label="Links"
            columns={COLUMNS}
            rows={sessions.filter((it) => peerName(it).includes(search.trim().toLowerCase()))}
            rowKey={(it) => it.key}
            empty={<EmptyState title={search ? "No peers match" : "This member has no links"} />}
          />
        )}
      </Loaded>
    </Section>
  );
}
