// Search, verification and export of the audit log.

import { keepPreviousData, useInfiniteQuery } from "@tanstack/react-query";
import { Download, ScrollText, ShieldCheck } from "lucide-react";
import { useCallback, useEffect, useState } from "react";
import {
  api,
  ensureFreshLogin,
  type ReadQuery,
  type Schema,
  unwrap,
  useAction,
  useApi,
  useProject,
} from "~/api";
import { formatDateTime, MISSING } from "~/lib/format";
import { useUrlState } from "~/lib/url-state";
import {
  Button,
  Dialog,
  EmptyState,
  Notice,
  Page,
  Properties,
  SearchInput,
  Select,
  StateBadge,
  Table,
} from "~/ui";

const PATH = "/api/v1/audit";
const RESULTS = ["success", "denied", "failed"] as const;

function useAuditRecords(query: ReadQuery<typeof PATH>) {
  const { data, error, isPending, isFetching, hasNextPage, fetchNextPage } = useInfiniteQuery({
    queryKey: [PATH, query, "pages"],
    queryFn: ({ pageParam, signal }) =>
      unwrap(api.GET(PATH, { params: { query: { ...query, before: pageParam } }, signal })),
    initialPageParam: undefined as number | undefined,
    getNextPageParam: (page) => page.next_before,
    placeholderData: keepPreviousData,
  });
  const items = data?.pages.flatMap((page) => page.items) ?? [];
  const canLoad = hasNextPage && !isFetching && !error;
  const loadMore = useCallback(() => {
    if (data && canLoad) void fetchNextPage({ cancelRefetch: false });
  }, [data, canLoad, fetchNextPage]);
  // A page covers a limited part of the log, so it can be empty although older records match.
  const isSearching = items.length === 0 && hasNextPage && !error;
  useEffect(() => {
    if (isSearching) loadMore();
  }, [isSearching, loadMore]);
  return { items, error, isPending: isPending || isSearching, hasMore: hasNextPage, loadMore };
}

/** Lets the browser stream the log to a file, because it may not fit in memory. */
async function exportLog() {
  await ensureFreshLogin();
  Object.assign(document.createElement("a"), {
    href: `${PATH}/export`,
    download: "audit.jsonl",
  }).click();
}

/** Converts a local day and time to UTC; undefined if the day is empty or invalid. */
const toUtc = (day: string, time: string) =>
  (day && new Date(`${day}T${time}`).toJSON()) || undefined;

/** Lists audit records, newest first. */
export default function AuditPage() {
  const { scope, current } = useProject();
  const [actor, setActor] = useUrlState("actor");
  const [object, setObject] = useUrlState("object");
  const [result, setResult] = useUrlState("result");
  const [since, setSince] = useUrlState("since");
  const [until, setUntil] = useUrlState("until");
  const [shown, setShown] = useState<Schema<"AuditRecord">>();
  const list = useAuditRecords({
    ...scope,
    actor: actor || undefined,
    object: object || undefined,
    result: RESULTS.find((it) => it === result),
    since: toUtc(since, "00:00"),
    until: toUtc(until, "23:59:59.999"),
  });
  const verify = useAction(() => unwrap(api.GET("/api/v1/audit/verify")));
  const download = useAction(exportLog);
  const rules = useApi("/api/v1/auth/permissions", { query: { project: current } }).data?.cluster;
  const denial =
    !rules?.some((it) => it.verbs.includes("read") && it.kinds.includes("audit")) &&
    'You need the permission "read audit" for the whole cluster';
  return (
    <Page
      title="Audit log"
      actions={
        <>
          <Button
            icon={ShieldCheck}
            busy={verify.isPending}
            disabledReason={denial}
            onClick={() => verify.mutate()}
          >
            Verify
          </Button>
          <Button icon={Download} disabledReason={denial} onClick={() => download.mutate()}>
            Export all
          </Button>
        </>
      }
    >
      {verify.data &&
        (verify.data.problem ? (
          <Notice tone="danger" title="This member's audit log failed verification">
            {verify.data.problem}
          </Notice>
        ) : (
          <Notice
            tone="ok"
            title={`This member's audit log is intact up to record ${verify.data.head.sequence}`}
          />
        ))}
      <div className="toolbar">
        <SearchInput label="User or IP address" value={actor} onChange={setActor} />
        <SearchInput label="Object kind or id" value={object} onChange={setObject} />
        <Select
          label="Result"
          options={[{ value: "", label: "All results" }, ...RESULTS]}
          value={result}
          onChange={setResult}
        />
        <label className="row muted">
          From{" "}
          <input
            className="input"
            type="date"
            defaultValue={since}
            onChange={(event) => setSince(event.target.value)}
          />
        </label>
        <label className="row muted">
          To{" "}
          <input
            className="input"
            type="date"
            defaultValue={until}
            onChange={(event) => setUntil(event.target.value)}
          />
        </label>
      </div>
      <Table
        fill
        label="Audit records"
        list={list}
        rowKey={(it) => `record ${it.sequence}`}
        columns={[
          { header: "Time", width: 200, secondary: true, cell: (it) => formatDateTime(it.at) },
          { header: "Actor", width: 140, cell: (it) => it.actor },
          {
            header: "Action",
            cell: (it) => <code title={it.action}>{shortAction(it.action)}</code>,
          },
          { header: "Result", width: 108, cell: (it) => <StateBadge state={it.result} /> },
          {
            header: "Detail",
            secondary: true,
            cell: (it) => <span title={it.detail}>{it.detail || MISSING}</span>,
          },
        ]}
        actions={(it) => [{ label: "Show details", onSelect: () => setShown(it) }]}
        empty={
          <EmptyState icon={ScrollText} title="No matching records">
            Enter whole names, or choose a longer period.
          </EmptyState>
        }
      />
      {shown && (
        <Dialog title={`Audit record ${shown.sequence}`} wide onClose={() => setShown(undefined)}>
          <Properties
            items={[
              ["Time", formatDateTime(shown.at)],
              ["Actor", shown.actor],
              ["Address", shown.address],
              ["Action", shown.action],
              ["Object", shown.object],
              ["Project", shown.project],
              ["Result", shown.result],
              ["Detail", shown.detail],
              ["Request ID", shown.request],
              ["Hash", shown.hash],
            ]}
          />
        </Dialog>
      )}
    </Page>
  );
}

/** Leaves out the API prefix and IDs, so that the end of the path fits into its column. */
function shortAction(action: string): string {
  return action.replace("/api/v1", "").replace(/[\da-f-]{36}/g, "…");
}
