// Relative times.

import { formatAgo, formatDateTime, MISSING } from "~/lib/format";
import { useNow } from "~/lib/hooks";

/** Shows how long ago `at` was, with the exact time on hover. A number is in epoch milliseconds. */
export function Time({ at }: { at?: string | number | null }) {
  const now = useNow();
  if (at == null) return MISSING;
  return (
    <time dateTime={new Date(at).toJSON()} title={formatDateTime(at)}>
      {formatAgo(at, now)}
    </time>
  );
}
