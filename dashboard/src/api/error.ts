// Failed requests, described by RFC 9457 problem details.

import { sentenceCase } from "~/lib/format";
import type { Schema } from "./types";

const TRANSIENT_CODES = [
  "unreachable",
  "unavailable",
  "not-leader",
  "not-ready",
  "too-many-requests",
];

/** A request that the member refused or never answered. */
export class ApiError extends Error {
  /** The HTTP status, or 0 if there was no response. */
  readonly status: number;
  /** The problem's stable name, such as `name-taken`. */
  readonly code: string;
  readonly hint?: string;
  readonly requestId?: string;
  readonly fields: Schema<"FieldError">[];

  /** `body` need not be a problem document, because a proxy can answer in the member's place. */
  constructor(status: number, body?: unknown) {
    const problem: Partial<Schema<"Problem">> = typeof body === "object" && body ? body : {};
    super(
      sentenceCase(
        problem.detail ??
          (status ? `the server answered with HTTP status ${status}` : "cannot reach the member"),
      ),
    );
    this.status = status;
    this.code = problem.code ?? (status === 0 || status >= 502 ? "unreachable" : "unknown");
    this.hint = problem.hint ? sentenceCase(problem.hint) : undefined;
    this.requestId = problem.request_id;
    this.fields = problem.errors ?? [];
  }

  /** Reads the error from a failed response, whose body stays readable. */
  static async from(response: Response): Promise<ApiError> {
    return new ApiError(
      response.status,
      await response
        .clone()
        .json()
        .catch(() => undefined),
    );
  }
}

/** Whether the same request can be expected to succeed soon. */
export function isTransient(error: unknown): boolean {
  return error instanceof ApiError && TRANSIENT_CODES.includes(error.code);
}

/** Describes any thrown value in one line, including the API's hint. */
export function errorText(error: unknown): string {
  if (error instanceof ApiError && error.hint) return `${error.message}. ${error.hint}.`;
  return error instanceof Error ? error.message : String(error);
}
