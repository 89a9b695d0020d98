// Follows the cluster's event stream and reconnects when it breaks.
//
// Events only say what to read again. Every query is also read again after a stream opens, and reads
// are linearizable. So each change is either in that read or on the stream, however long the outage.

import { createParser } from "eventsource-parser";
import { apiFetch } from "../client";
import { ApiError } from "../error";
import { queryClient } from "../query-client";
import type { Schema } from "../types";
import { type ConnectionState, connection } from "./connection";
import { refreshQueries } from "./refresh";

/** The member sends a keep-alive every 15 s, so this much silence means that the link is down. */
const SILENCE_MS = 35_000;
const RETRY_MIN_MS = 500;
const RETRY_MAX_MS = 8000;

/** Reads one stream until it ends or `attempt` is aborted. */
async function readStream(attempt: AbortController, onOpen: () => void) {
  const watchSilence = () =>
    setTimeout(() => {
      connection.set("unreachable");
      attempt.abort();
    }, SILENCE_MS);
  let silence = watchSilence();
  try {
    const response = await apiFetch(
      new Request("/api/v1/events?all_projects=true", {
        headers: { Accept: "text/event-stream" },
        cache: "no-store",
        signal: attempt.signal,
      }),
    );
    if (!response.ok || !response.body) throw await ApiError.from(response);
    onOpen();
    const parser = createParser({
      onEvent: ({ data }) => refreshQueries((JSON.parse(data) as Schema<"EventView">).object.kind),
    });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      clearTimeout(silence);
      silence = watchSilence();
      parser.feed(chunk.value);
    }
  } finally {
    clearTimeout(silence);
  }
}

function stateAfter(error: unknown): ConnectionState {
  if (!(error instanceof ApiError) || error.code === "unreachable") return "unreachable";
  return error.status === 503 ? "no-leader" : "refused";
}

/** Keeps all queries current until the returned function is called. */
export function followEvents(): () => void {
  let stopped = false;
  let attempt: AbortController;
  let retry: ReturnType<typeof setTimeout>;
  let delayMs = RETRY_MIN_MS;

  async function connect() {
    attempt = new AbortController();
    let unsubscribe = () => {};
    try {
      await readStream(attempt, () => {
        // A read that started on a dead link can hang for minutes.
        if (connection.get() === "unreachable")
          void queryClient.cancelQueries().then(() => queryClient.invalidateQueries());
        else refreshQueries("connect");
        delayMs = RETRY_MIN_MS;
        connection.set("live");
        unsubscribe = connection.subscribe(() => attempt.abort());
      });
    } catch (error) {
      if (!attempt.signal.aborted) connection.set(stateAfter(error));
    }
    unsubscribe();
    if (stopped) return;
    // Jitter spreads out the browsers that lost the same member.
    retry = setTimeout(connect, delayMs * (0.5 + Math.random() / 2));
    delayMs = Math.min(delayMs * 2, RETRY_MAX_MS);
  }

  const onOffline = () => connection.set("unreachable");
  addEventListener("offline", onOffline);
  void connect();
  return () => {
    stopped = true;
    removeEventListener("offline", onOffline);
    clearTimeout(retry);
    attempt.abort();
    connection.set("connecting");
  };
}
