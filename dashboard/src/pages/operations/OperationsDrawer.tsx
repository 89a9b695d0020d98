// The content of the operations panel.

import { ListChecks } from "lucide-react";
import { useApi, useProject } from "~/api";
import { sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Button, EmptyState, Loaded, Time } from "~/ui";
import {
  CancelButton,
  OperationBadge,
  OperationProgress,
  OperationTitle,
  PROGRESS_POLL_MS,
} from "./parts";
import "./operations.css";

/** Lists the running operations, however old, and then the most recent others. */
export default function OperationsDrawer() {
  const { scope } = useProject();
  const running =
    useApi(
      "/api/v1/operations",
      { query: { ...scope, status: "running", limit: 50 } },
      { pollMs: PROGRESS_POLL_MS },
    ).data?.items ?? [];
  const recent = useApi("/api/v1/operations", { query: { ...scope, limit: 15 } });
  return (
    <Loaded query={recent}>
      {({ items }) =>
        items.length === 0 ? (
          <EmptyState icon={ListChecks} title="No operations">
            Changes that take time, such as migrations, appear here.
          </EmptyState>
        ) : (
          <>
            <ul className="operation-list">
              {[...running, ...items.filter((it) => !running.some(({ id }) => id === it.id))].map(
                (it) => (
                  <li key={it.id}>
                    <div className="spread">
                      <OperationTitle operation={it} />
                      <OperationBadge operation={it} />
                    </div>
                    <OperationProgress operation={it} />
                    {it.reason && <p className="small">{sentenceCase(it.reason)}</p>}
                    <div className="spread">
                      <span className="muted small">
                        {it.actor} · <Time at={it.created_at} />
                      </span>
                      <CancelButton operation={it} />
                    </div>
                  </li>
                ),
              )}
            </ul>
            <Button to={paths.operations()}>Show all operations</Button>
          </>
        )
      }
    </Loaded>
  );
}
