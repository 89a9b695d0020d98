// The members and the health of Raft. Reads are stale, so that they work without a quorum.

import { useState } from "react";
import { api, IDLE_POLL_MS, type Schema, unwrap, useAction, useApi, useList } from "~/api";
import { formatNumber, MISSING, plural } from "~/lib/format";
import { Badge, ConfirmDialog, Loaded, Stat, StateBadge, Table, Time } from "~/ui";

type Member = Schema<"MemberView">;

const STALE = { consistency: "stale" } as const;

function RaftHealth({ cluster, members }: { cluster: Schema<"ClusterView">; members: Member[] }) {
  const { voters } = cluster.counts;
  const reachable = members.filter((it) => it.role === "voter" && !it.unreachable_since).length;
  const spare = reachable - (Math.floor(voters / 2) + 1);
  // Only a leader records which members are unreachable.
  const known = cluster.leader && members.length > 0;
  return (
    <div className="grid-stats">
      <Stat
        label="Leader"
        value={cluster.leader?.name ?? "None"}
        tone={cluster.leader ? undefined : "danger"}
        detail={`Term ${cluster.term}`}
      />
      <Stat
        label="Reachable voters"
        value={known ? `${reachable} of ${voters}` : MISSING}
        tone={known && spare < 1 ? "warn" : undefined}
        detail={
          known &&
          (spare > 0 ? `Tolerates ${plural(spare, "failure")}` : "A failure would stop all changes")
        }
      />
      <Stat
        label="Committed log index"
        value={formatNumber(cluster.committed)}
        detail={`Applied up to ${formatNumber(cluster.applied)}`}
      />
      <Stat
        label="Answering member"
        value={cluster.member.name}
        detail={`Version ${cluster.version}`}
      />
    </div>
  );
}

/** Lists the members, with leadership transfer and removal. */
export function Members() {
  const query = useApi("/api/v1/cluster", { query: STALE }, { pollMs: IDLE_POLL_MS });
  const list = useList("/api/v1/members", STALE);
  const [removing, setRemoving] = useState<Member>();
  const transfer = useAction(
    (to: number) => unwrap(api.POST("/api/v1/cluster/leadership", { body: { to } })),
    { success: "Leadership transferred" },
  );
  const leads = (member: Member) => member.id === query.data?.leader?.id;
  const remove = (member: string) =>
    unwrap(api.DELETE("/api/v1/members/{member}", { params: { path: { member } } }));
  return (
    <Loaded query={query}>
      {(cluster) => (
        <>
          <RaftHealth cluster={cluster} members={list.items} />
          <Table
            label="Members"
            list={list}
            rowKey={(it) => it.name}
            columns={[
              { header: "Name", cell: (it) => it.name },
              {
                header: "Role",
                width: 100,
                cell: (it) => (leads(it) ? <Badge tone="info">leader</Badge> : it.role),
              },
              {
                header: "State",
                cell: (it) =>
                  it.unreachable_since ? (
                    <>
                      <StateBadge state="unreachable" /> <Time at={it.unreachable_since} />
                    </>
                  ) : (
                    <StateBadge
                      state={cluster.leader && it.role !== "joining" ? "connected" : "unknown"}
                    />
                  ),
              },
              {
                header: "API address",
                secondary: true,
                cell: (it) => <span className="mono">{it.api_address}</span>,
              },
              {
                header: "Cluster address",
                secondary: true,
                cell: (it) => <span className="mono">{it.cluster_address}</span>,
              },
            ]}
            actions={(it) => [
              !leads(it) && {
                label: "Make leader",
                needs: ["write", "members"],
                disabledReason:
                  (it.role !== "voter" || it.unreachable_since) &&
                  "Only a reachable voter can lead",
                onSelect: () => transfer.mutate(it.id),
              },
              {
                label: "Remove",
                danger: true,
                needs: ["delete", "members"],
                onSelect: () => setRemoving(it),
              },
            ]}
          />
          {removing && (
            <ConfirmDialog
              title={`Remove ${removing.name}`}
              confirmLabel="Remove"
              typed={removing.name}
              onConfirm={() => remove(removing.name)}
              onClose={() => setRemoving(undefined)}
            >
              The member leaves the cluster permanently.
              {removing.id === cluster.member.id &&
                " It serves this page, so open the dashboard on another member afterwards."}
            </ConfirmDialog>
          )}
        </>
      )}
    </Loaded>
  );
}
