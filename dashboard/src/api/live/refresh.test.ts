// Tests of when queries are read again.

import { QueryObserver } from "@tanstack/react-query";
import { afterEach, expect, test, vi } from "vitest";
import { ApiError } from "../error";
import { queryClient } from "../query-client";
import { refreshQueries } from "./refresh";

vi.useFakeTimers();
afterEach(async () => {
  await vi.runAllTimersAsync();
  queryClient.clear();
});

function observe(path: string, queryFn: () => Promise<string>) {
  const observer = new QueryObserver(queryClient, { queryKey: [path], queryFn });
  observer.subscribe(() => {});
  return observer;
}

test.each(["vm", "connect"])("a %s event during a slow first read is not lost", async (cause) => {
  let state = "running";
  const vms = observe(
    "/api/v1/vms",
    () => new Promise((resolve) => setTimeout(resolve, 5000, state)),
  );
  await vi.advanceTimersByTimeAsync(100);
  state = "stopped";
  refreshQueries(cause);
  await vi.runAllTimersAsync();
  expect(vms.getCurrentResult().data).toBe("stopped");
});

test("a burst of events causes one read, and only of affected queries", async () => {
  const [vms, users] = [vi.fn(async () => ""), vi.fn(async () => "")];
  observe("/api/v1/vms", vms);
  observe("/api/v1/users", users);
  for (let event = 0; event < 100; event++) refreshQueries("vm");
  await vi.runAllTimersAsync();
  expect([vms.mock.calls.length, users.mock.calls.length]).toEqual([2, 1]);
});

test.each([
  ["cluster", 1],
  ["binding", 2],
])("after a %s event, a forbidden query has had %i reads", async (cause, reads) => {
  const read = vi.fn(() => Promise.reject(new ApiError(403)));
  observe("/api/v1/audit", read);
  await vi.runAllTimersAsync();
  refreshQueries(cause);
  await vi.runAllTimersAsync();
  expect(read).toHaveBeenCalledTimes(reads);
});
