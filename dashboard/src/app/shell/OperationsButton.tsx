// Counts running operations, opens their drawer, and reports the failure of the user's own.

import { ListChecks } from "lucide-react";
import { useEffect } from "react";
import {
  ANY_SITE,
  isTransient,
  operationFailure,
  type Schema,
  useApi,
  usePermissions,
  useProject,
} from "~/api";
import { unwatchOperation, watchedOperations } from "~/api/live/operations";
import { Badge, Button, toast } from "~/ui";

const COUNT_MAX = 20;
/** A bulk action starts many operations. Following a few at a time bounds the request rate. */
const FOLLOWED_MAX = 4;

function FailureReporter({ operation: { id, project } }: { operation: Schema<"OperationView"> }) {
  const { data, error } = useApi(
    "/api/v1/operations/{operation}",
    { path: { operation: id }, query: { project } },
    { live: ["operation"] },
  );
  useEffect(() => {
    if (data?.status === "failed") toast(operationFailure(data), "danger");
    if (error ? !isTransient(error) : data && data.status !== "running") unwatchOperation(id);
  }, [id, data, error]);
  return null;
}

/** The top bar's button for the operations drawer. */
export function OperationsButton({ onClick }: { onClick: () => void }) {
  const { scope } = useProject();
  const enabled = usePermissions().can("read", "operations", ANY_SITE);
  const { data } = useApi(
    "/api/v1/operations",
    { query: { ...scope, status: "running", limit: COUNT_MAX } },
    { enabled },
  );
  const watched = watchedOperations.useValue();
  return (
    <>
      <Button variant="ghost" icon={ListChecks} needs={["read", "operations"]} onClick={onClick}>
        <span className="wide-only">Operations</span>
        {data && data.items.length > 0 && (
          <Badge tone="info">
            {data.items.length}
            {data.next_page_token && "+"}
          </Badge>
        )}
      </Button>
      {watched.slice(-FOLLOWED_MAX).map((it) => (
        <FailureReporter key={it.id} operation={it} />
      ))}
    </>
  );
}
