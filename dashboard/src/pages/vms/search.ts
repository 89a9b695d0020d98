// Reads the VMs that match the filters in the URL. The member searches, sorts and counts them.

import { keepPreviousData, useInfiniteQuery } from "@tanstack/react-query";
import { useMemo } from "react";
import { useSearchParams } from "react-router";
import {
  api,
  IDLE_POLL_MS,
  isTransient,
  type PagedList,
  type Schema,
  unwrap,
  useProject,
} from "~/api";

const FIRST_PAGE_SIZE = 40;
const PAGE_SIZE_MAX = 1000;

/** The API's sort key for each sortable column. */
export const SORT_KEYS = new Map([
  ["Name", "name"],
  ["State", "state"],
  ["Host", "host"],
  ["vCPUs", "cpus"],
  ["Memory", "memory"],
  ["Created", "created"],
] as const);

/** Offsets can shift between two requests, so a VM can be on two pages. */
function uniqueVms(pages: Schema<"VmSearchResult">[] = []): Schema<"VmView">[] {
  return [...new Map(pages.flatMap((page) => page.items).map((vm) => [vm.id, vm])).values()];
}

/** Returns the loaded VMs, and in `summary` the counts of all matching VMs. */
export function useVmSearch() {
  const [params] = useSearchParams();
  const param = (name: string) => params.get(name) || undefined;
  const filters = {
    ...useProject().scope,
    q: param("q"),
    state: param("state") as Schema<"VmStatus"> | undefined,
    host: param("host"),
    site: param("site"),
    label: params.getAll("label"),
    group_by: param("group"),
    sort: [...SORT_KEYS].find(([header]) => header === param("sort")?.replace(/^-/, ""))?.[1],
    descending: param("sort")?.startsWith("-"),
  };
  const { data, error, isPending, isFetching, hasNextPage, fetchNextPage } = useInfiniteQuery({
    queryKey: ["/api/v1/vm-search", filters, "pages"],
    queryFn: async ({ pageParam: offset, signal }) => {
      // Each page doubles the list, so that the first is fast and a long list needs few requests.
      const limit = Math.min(offset || FIRST_PAGE_SIZE, PAGE_SIZE_MAX);
      const query = { ...filters, offset, limit };
      return {
        ...(await unwrap(api.GET("/api/v1/vm-search", { params: { query }, signal }))),
        filters,
      };
    },
    initialPageParam: 0,
    getNextPageParam: ({ items, total }, _pages, offset) =>
      offset + items.length < total ? offset + items.length : undefined,
    placeholderData: keepPreviousData,
    refetchInterval: (query) => isTransient(query.state.error) && IDLE_POLL_MS,
    meta: { live: ["vm", "host", "operation"] },
  });
  const summary = data?.pages[0];
  const list: PagedList<Schema<"VmView">> = {
    items: useMemo(() => uniqueVms(data?.pages), [data]),
    total: summary?.total,
    isPending,
    error,
    hasMore: hasNextPage,
    loadMore: () => {
      if (!isFetching && !error) void fetchNextPage({ cancelRefetch: false });
    },
  };
  async function loadAll() {
    for (;;) {
      const result = await fetchNextPage({ cancelRefetch: false, throwOnError: true });
      if (!result.hasNextPage) return uniqueVms(result.data?.pages);
    }
  }
  const filtered = Boolean(
    filters.q || filters.state || filters.host || filters.site || filters.label.length,
  );
  return { list, summary, filtered, loadAll };
}
