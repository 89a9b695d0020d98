// Hooks that read from the API and stay current.

import { keepPreviousData, queryOptions, useInfiniteQuery, useQuery } from "@tanstack/react-query";
import { useCallback, useEffect, useMemo } from "react";
import { api, unwrap } from "./client";
import { isTransient } from "./error";
import { hasEndingMigration } from "./live/migrations";
import type { ListItem, ListPath, ReadParams, ReadPath, ReadQuery, ReadResult } from "./types";

const ERROR_POLL_MS = 10_000;
const MIGRATION_POLL_MS = 3000;
const PAGE_SIZE_MAX = 1000;

/** Options of `useApi` and `useList`. */
export interface ReadOptions {
  enabled?: boolean;
  /** Also reads at this interval, for data that changes without an event. */
  pollMs?: number | false;
  /** The kinds of objects whose events refresh the data, if not the path's usual ones. */
  live?: string[];
  /** Shows the previous result while one for new parameters loads. */
  keepPrevious?: boolean;
}

// The client's types cannot follow a generic path, so callers of `get` state the result type.
function get<Body>(path: string, params: unknown, signal: AbortSignal): Promise<Body> {
  const send = api.GET as unknown as (
    path: string,
    init: object,
  ) => Promise<{ data: Body; response: Response }>;
  // A 204 has no body, and the query cache refuses `undefined`.
  return unwrap(send(path, { params, signal })).then((body) => body ?? (null as Body));
}

function refreshOptions({ enabled, pollMs, live }: ReadOptions) {
  return {
    enabled,
    meta: { live },
    refetchInterval: ({ state }: { state: { data: unknown; error: Error | null } }) => {
      if (isTransient(state.error)) return ERROR_POLL_MS;
      return !state.error && hasEndingMigration(state.data) ? MIGRATION_POLL_MS : (pollMs ?? false);
    },
  };
}

/** Describes a GET request for `useQueries` or for prefetching. */
export function apiQuery<P extends ReadPath>(
  path: P,
  params?: ReadParams<P>,
  options: ReadOptions = {},
) {
  return queryOptions<ReadResult<P>>({
    queryKey: [path, params ?? {}],
    queryFn: ({ signal }) => get<ReadResult<P>>(path, params, signal),
    placeholderData: options.keepPrevious ? keepPreviousData : undefined,
    ...refreshOptions(options),
  });
}

/** Reads a route, and reads it again after each event that can change the response. */
export function useApi<P extends ReadPath>(path: P, params?: ReadParams<P>, options?: ReadOptions) {
  return useQuery(apiQuery(path, params, options));
}

/** The loaded part of a list. */
export interface PagedList<Item> {
  items: Item[];
  /** The length of the whole list, if it is known. */
  total?: number;
  isPending: boolean;
  error: Error | null;
  hasMore: boolean;
  loadMore: () => void;
}

type ListPage<Item> = { items: Item[]; next_page_token?: string | null; total?: number | null };

type PagePosition = { page_token?: string; offset?: number };

/** Lists are paged by token. Searches report a total instead, and are paged by offset. */
function nextPosition<Item>(
  last: ListPage<Item>,
  pages: ListPage<Item>[],
): PagePosition | undefined {
  if (last.next_page_token) return { page_token: last.next_page_token };
  const offset = pages.reduce((sum, page) => sum + page.items.length, 0);
  return last.items.length > 0 && offset < (last.total ?? 0) ? { offset } : undefined;
}

/** Joins pages. An insertion between two reads by offset can put an item on both. */
function joinPages<Item>(pages: ListPage<Item>[] = []): Item[] {
  const items = pages.flatMap((page) => page.items);
  if (pages[0]?.total === undefined) return items;
  return [...new Map(items.map((item) => [(item as { id?: string }).id ?? item, item])).values()];
}

/** Like `useApi` for a paged list. Pages load on demand, or all in turn with `all`. */
export function useList<P extends ListPath>(
  path: P,
  query?: ReadQuery<P>,
  { all, keepPrevious = true, ...options }: ReadOptions & { all?: boolean } = {},
): PagedList<ListItem<P>> & { firstPage?: ReadResult<P> } {
  const params = { limit: all ? PAGE_SIZE_MAX : undefined, ...(query as object) };
  const { data, error, isPending, isFetching, hasNextPage, fetchNextPage } = useInfiniteQuery({
    queryKey: [path, params, "pages"],
    queryFn: ({ pageParam, signal }) =>
      get<ListPage<ListItem<P>>>(path, { query: { ...params, ...pageParam } }, signal),
    initialPageParam: {} as PagePosition,
    getNextPageParam: nextPosition,
    placeholderData: keepPrevious ? keepPreviousData : undefined,
    ...refreshOptions(options),
  });
  const items = useMemo(() => joinPages(data?.pages), [data]);
  const canLoad = hasNextPage && !isFetching && !error;
  const loadMore = useCallback(() => {
    if (data && canLoad) void fetchNextPage({ cancelRefetch: false });
  }, [data, canLoad, fetchNextPage]);
  useEffect(() => {
    if (all) loadMore();
  }, [all, loadMore]);
  const total = data?.pages[0]?.total ?? (data && !hasNextPage ? items.length : undefined);
  const firstPage = data?.pages[0] as ReadResult<P> | undefined;
  return { items, firstPage, total, isPending, error, hasMore: hasNextPage, loadMore };
}
