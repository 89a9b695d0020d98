// Changes that the user requests, and their outcome.

import { useMutation } from "@tanstack/react-query";
import { sentenceCase } from "~/lib/format";
import { toast } from "~/lib/toast";
import { api, unwrap } from "./client";
import { errorText, isTransient } from "./error";
import { unwatchOperation } from "./live/operations";
import type { Schema } from "./types";

type Operation = Schema<"OperationView">;

const WAIT_MS = 25_000;
const RETRY_MS = 2000;

/** Wraps a change that has no form. Its error, or the `success` text, appears as a notification. */
export function useAction<Result, Input = void>(
  run: (input: Input) => Promise<Result>,
  options: { success?: string; onSuccess?: (result: Result, input: Input) => void } = {},
) {
  return useMutation({
    mutationFn: run,
    onError: (error) => toast(errorText(error), "danger"),
    onSuccess: (result, input) => {
      if (options.success) toast(options.success);
      options.onSuccess?.(result, input);
    },
  });
}

/** Describes an operation that failed or was cancelled. */
export function operationFailure({ kind, subject, status, reason }: Operation): string {
  const outcome = status === "cancelled" ? "was cancelled" : "failed";
  return sentenceCase(
    `operation ${kind} on ${subject.name ?? subject.kind} ${outcome}${reason ? `: ${reason}` : ""}`,
  );
}

/** Waits until an operation ends, here or in the peer `cluster`. Throws unless it succeeded. */
export async function waitForOperation(started: Operation, cluster?: string): Promise<Operation> {
  unwatchOperation(started.id);
  const params = {
    path: { operation: started.id },
    query: { project: started.project, cluster, wait_ms: WAIT_MS },
  };
  let operation = started;
  while (operation.status === "running") {
    try {
      operation = await unwrap(api.GET("/api/v1/operations/{operation}", { params }));
    } catch (error) {
      if (!isTransient(error)) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
  if (operation.status !== "done") throw new Error(operationFailure(operation));
  return operation;
}
