// The list of operations.

import { ListChecks } from "lucide-react";
import { useApi, useList, useProject } from "~/api";
import { formatDuration, MISSING, sentenceCase } from "~/lib/format";
import { useUrlState } from "~/lib/url-state";
import { EmptyState, Page, Segmented, Table, Time } from "~/ui";
import {
  CancelButton,
  OperationBadge,
  OperationProgress,
  OperationTitle,
  PROGRESS_POLL_MS,
} from "./parts";

const STATUSES = ["running", "done", "failed", "cancelled"] as const;

/** Lists operations, newest first. */
export default function OperationsPage() {
  const { scope } = useProject();
  const [status, setStatus] = useUrlState("status", "all");
  const running = useApi("/api/v1/operations", {
    query: { ...scope, status: "running", limit: 1 },
  });
  const isRunning = Boolean(running.data?.items.length);
  const list = useList(
    "/api/v1/operations",
    {
      ...scope,
      status: STATUSES.find((it) => it === status),
    },
    { pollMs: isRunning && PROGRESS_POLL_MS },
  );
  return (
    <Page title="Operations">
      <div className="toolbar">
        <Segmented
          label="Status"
          options={["all", ...STATUSES].map((value) => ({ value, label: sentenceCase(value) }))}
          value={status}
          onChange={setStatus}
        />
      </div>
      <Table
        fill
        label="Operations"
        list={list}
        rowKey={(it) => it.id}
        columns={[
          { header: "Operation", cell: (it) => <OperationTitle operation={it} /> },
          { header: "Status", width: 110, cell: (it) => <OperationBadge operation={it} /> },
          { header: "Progress", width: 240, cell: (it) => <OperationProgress operation={it} /> },
          { header: "Started by", width: 160, secondary: true, cell: (it) => it.actor },
          {
            header: "Started",
            width: 110,
            secondary: true,
            cell: (it) => <Time at={it.created_at} />,
          },
          {
            header: "Duration",
            width: 100,
            align: "end",
            secondary: true,
            cell: (it) =>
              it.finished_at
                ? formatDuration(Date.parse(it.finished_at) - Date.parse(it.created_at))
                : MISSING,
          },
          {
            header: "Details",
            cell: (it) => (
              <>
                <CancelButton operation={it} />{" "}
                <span title={it.reason ?? undefined}>{it.reason}</span>
              </>
            ),
          },
        ]}
        empty={
          <EmptyState
            icon={ListChecks}
            title={status === "all" ? "No operations" : "No matching operations"}
          >
            Changes that take time, such as migrations, appear here.
          </EmptyState>
        }
      />
    </Page>
  );
}
