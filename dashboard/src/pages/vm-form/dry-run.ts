// Asks the API what a spec would do, while the user edits it.

import { keepPreviousData, useQuery } from "@tanstack/react-query";
import type { Schema } from "~/api";
import { useDebounced } from "~/lib/hooks";

type Spec = Schema<"VmSpec">;

const TYPING_PAUSE_MS = 400;
/** An unused name, so that the preview works before the user has chosen one. */
export const PREVIEW_NAME = `preview-${crypto.randomUUID().slice(0, 8)}`;
/** The least memory that the API accepts, in bytes. A size is often smaller while it is typed. */
export const MEMORY_MIN = 16 * 2 ** 20;

/** Calls `send` after a pause in typing. `context` is what else its result depends on. */
export function useDryRun<Result>(
  spec: Spec,
  context: unknown,
  enabled: boolean,
  send: (signal: AbortSignal) => Promise<Result>,
) {
  const key = JSON.stringify([context, spec]);
  const settled = useDebounced(key, TYPING_PAUSE_MS) === key;
  const complete =
    spec.cpus > 0 &&
    spec.memory >= MEMORY_MIN &&
    (spec.disks ?? []).every((it) => it.name && it.size);
  const active = enabled && complete;
  const { data, error, isFetching } = useQuery({
    queryKey: ["vm-dry-run", key],
    queryFn: ({ signal }) => send(signal),
    enabled: active && settled,
    placeholderData: keepPreviousData,
    refetchOnWindowFocus: false,
    // The key contains the user data, which can be secret.
    gcTime: 0,
  });
  return { data, error, active, checking: active && (!settled || isFetching) };
}
