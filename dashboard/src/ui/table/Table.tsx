// A dense table that renders only its visible rows and loads pages as the user scrolls.

import { ArrowDown, ArrowUp } from "lucide-react";
import { type ReactNode, useEffect, useMemo, useRef } from "react";
import { isTransient, type PagedList } from "~/api";
import { formatNumber } from "~/lib/format";
import { usePhoneLayout } from "~/lib/hooks";
import { useUrlState } from "~/lib/url-state";
import { Button } from "../Button";
import { EmptyState, ErrorNotice, Spinner } from "../feedback";
import { Menu, type MenuItems } from "../overlay/Menu";
import { sortRows, toLines } from "./lines";
import type { RowSelection } from "./selection";
import { useViewport } from "./viewport";

const FLEXIBLE_WIDTH_MIN_PX = 110;
const CONTROL_WIDTH_PX = 40;

/** A column of a table. Its cells have one line. */
export interface Column<Row> {
  header: string;
  cell: (row: Row) => ReactNode;
  /** Width in pixels. Columns without one share the remaining space. */
  width?: number;
  align?: "end";
  /** Hides the column on phones. */
  secondary?: boolean;
  /** Lets the user sort by this value, once the whole list is loaded. */
  sortBy?: (row: Row) => string | number;
}

interface TableProps<Row> {
  label: string;
  columns: readonly (Column<Row> | false)[];
  /** Supplies the rows, the loading state and further pages. */
  list?: PagedList<Row>;
  /** The rows, if they are not simply those of `list`. */
  rows?: readonly Row[];
  rowKey: (row: Row) => string;
  /** Names a row in "Select NAME" and "Actions for NAME". Defaults to its `name` or key. */
  rowLabel?: (row: Row) => string;
  actions?: (row: Row) => MenuItems;
  selection?: RowSelection;
  groupBy?: (row: Row) => string;
  /** For rows that the API has sorted and grouped. `sort` is a header, after a minus if descending. */
  serverOrder?: {
    sortable: string[];
    sort: string;
    onSort: (sort: string) => void;
    groupSizes: Map<string, number>;
  };
  empty?: ReactNode;
  /** Lets the table grow to the bottom of the window. */
  fill?: boolean;
  /** Wraps long cells on phones. Rows then differ in height, so all of them are rendered. */
  wrapOnPhone?: boolean;
  /** Reports the rendered rows when they change, for example to load their metrics. */
  onVisibleRows?: (rows: Row[]) => void;
}

/** `sort` is a column's header, with a leading minus for descending order. */
function HeaderCell<Row>({
  column: { header, width, align },
  sort,
  onSort,
}: {
  column: Column<Row>;
  sort: string;
  onSort?: (sort: string) => void;
}) {
  const order =
    onSort && (sort === header ? "ascending" : sort === `-${header}` ? "descending" : undefined);
  const next = order ? { ascending: `-${header}`, descending: "" }[order] : header;
  return (
    <th scope="col" style={{ width }} data-align={align} aria-sort={order}>
      {onSort ? (
        <button type="button" onClick={() => onSort(next)}>
          {header}
          {order && (order === "ascending" ? <ArrowUp /> : <ArrowDown />)}
        </button>
      ) : (
        header
      )}
    </th>
  );
}

function SelectAll({ keys, selection }: { keys: string[]; selection: RowSelection }) {
  const count = keys.filter((key) => selection.keys.has(key)).length;
  const all = count === keys.length;
  return (
    <input
      type="checkbox"
      aria-label="Select all"
      checked={all}
      onChange={() => selection.set(new Set(all ? [] : keys))}
      ref={(input) => {
        if (input) input.indeterminate = count > 0 && !all;
      }}
    />
  );
}

/** Shows a cell's full text on hover if it is cut off. */
function titleIfTruncated({ currentTarget: cell }: { currentTarget: HTMLElement }) {
  cell.title = cell.scrollWidth > cell.clientWidth ? cell.textContent : "";
}

/** A table. Its scroll position and selection survive updates, and its order is kept in the URL. */
export function Table<Row>(props: TableProps<Row>) {
  const { label, list, rowKey, actions, selection, groupBy, empty, fill, onVisibleRows } = props;
  const phone = usePhoneLayout();
  const columns = props.columns.filter((it): it is Column<Row> => it && !(phone && it.secondary));
  const rowLabel = props.rowLabel ?? ((row: Row) => (row as { name?: string }).name ?? rowKey(row));
  const { serverOrder } = props;
  const urlSort = useUrlState(`sort-${label.toLowerCase().replaceAll(" ", "-")}`);
  const [sort, setSort] = serverOrder ? [serverOrder.sort, serverOrder.onSort] : urlSort;
  const sortGroups = !serverOrder;
  const canSort = (column: Column<Row>) =>
    serverOrder?.sortable.includes(column.header) ?? (column.sortBy && !list?.hasMore);
  const sortBy = list?.hasMore
    ? undefined
    : columns.find((it) => it.header === sort.replace(/^-/, ""))?.sortBy;
  const rows = props.rows ?? list?.items;
  const lines = useMemo(() => {
    const sorted = rows && sortBy ? sortRows(rows, sortBy, sort.startsWith("-")) : rows;
    return toLines(sorted ?? [], rowKey, groupBy, sortGroups);
  }, [rows, sortBy, sort, rowKey, groupBy, sortGroups]);
  const keys = useMemo(
    () => lines.filter((line) => "row" in line).map((line) => line.key),
    [lines],
  );
  const wrap = phone && props.wrapOnPhone;
  const { ref, ...viewport } = useViewport(lines);
  const allLines = { start: 0, end: lines.length, abovePx: 0, belowPx: 0 };
  const { start, end, abovePx, belowPx } = wrap ? allLines : viewport;
  const visible = lines.slice(start, end);

  const loadMore = list?.hasMore && end >= lines.length ? list.loadMore : undefined;
  useEffect(() => void loadMore?.(), [loadMore]);

  const reportedKeys = useRef("");
  useEffect(() => {
    const visibleKeys = visible.map((line) => line.key).join();
    if (visibleKeys === reportedKeys.current) return;
    reportedKeys.current = visibleKeys;
    onVisibleRows?.(visible.flatMap((line) => ("row" in line ? [line.row] : [])));
  });

  const lastToggled = useRef("");
  function toggle(key: string, checked: boolean, extend: boolean) {
    const to = keys.indexOf(key);
    const from =
      extend && keys.includes(lastToggled.current) ? keys.indexOf(lastToggled.current) : to;
    const next = new Set(selection?.keys);
    for (const it of keys.slice(Math.min(from, to), Math.max(from, to) + 1)) {
      if (checked) next.add(it);
      else next.delete(it);
    }
    lastToggled.current = key;
    selection?.set(next);
  }

  function changeSort(next: string) {
    ref.current?.scrollTo({ top: 0 });
    setSort(next);
  }

  if (list?.error && (lines.length === 0 || !isTransient(list.error)))
    return <ErrorNotice error={list.error} />;
  if (lines.length === 0) {
    const loading = !rows || list?.isPending || list?.hasMore;
    const emptyState =
      typeof empty === "object" ? empty : <EmptyState title={String(empty ?? "Nothing to show")} />;
    return <div className="table-frame">{loading ? <Spinner /> : emptyState}</div>;
  }

  const controls = [selection, actions].filter(Boolean).length;
  const minWidth = columns.reduce(
    (sum, it) => sum + (it.width ?? FLEXIBLE_WIDTH_MIN_PX),
    controls * CONTROL_WIDTH_PX,
  );
  const cells = (row: Row, key: string) => (
    <>
      {selection && (
        <td className="table-control">
          <input
            type="checkbox"
            aria-label={`Select ${rowLabel(row)}`}
            checked={selection.keys.has(key)}
            onChange={(event) =>
              toggle(key, event.target.checked, (event.nativeEvent as MouseEvent).shiftKey)
            }
          />
        </td>
      )}
      {columns.map((column) => (
        <td key={column.header} data-align={column.align} onPointerEnter={titleIfTruncated}>
          {column.cell(row)}
        </td>
      ))}
      {actions && (
        <td className="table-control">
          <Menu variant="ghost" small label={`Actions for ${rowLabel(row)}`} items={actions(row)} />
        </td>
      )}
    </>
  );
  return (
    <div
      className="table-frame"
      data-fill={fill || undefined}
      style={{ "--lines": lines.length + 1 } as object}
    >
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll */}
      <div ref={ref} className="table-scroll" tabIndex={0}>
        <table
          className="table"
          data-wrap={wrap || undefined}
          aria-label={label}
          aria-rowcount={list?.hasMore ? -1 : lines.length + 1}
          style={{ minWidth }}
        >
          <thead>
            <tr aria-rowindex={1}>
              {selection && (
                <th scope="col" className="table-control">
                  <SelectAll keys={keys} selection={selection} />
                </th>
              )}
              {columns.map((column) => (
                <HeaderCell
                  key={column.header}
                  column={column}
                  sort={sort}
                  onSort={canSort(column) ? changeSort : undefined}
                />
              ))}
              {actions && (
                <th scope="col" className="table-control">
                  <span className="visually-hidden">Actions</span>
                </th>
              )}
            </tr>
          </thead>
          <tbody style={{ "--above": `${abovePx}px`, "--below": `${belowPx}px` } as object}>
            {visible.map((line, offset) => (
              <tr
                key={line.key}
                aria-rowindex={start + offset + 2}
                data-selected={selection?.keys.has(line.key) || undefined}
              >
                {"row" in line ? (
                  cells(line.row, line.key)
                ) : (
                  <td className="table-group" colSpan={columns.length + controls}>
                    {line.group}{" "}
                    <span className="count">
                      {serverOrder?.groupSizes.get(line.group) ??
                        `${line.size}${list?.hasMore ? "+" : ""}`}
                    </span>
                  </td>
                )}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {list?.hasMore && (
        <div className="table-footer spread">
          <span>
            {formatNumber(list.items.length)}
            {list.total !== undefined && ` of ${formatNumber(list.total)}`} loaded
          </span>
          <Button variant="ghost" small onClick={list.loadMore}>
            Load more
          </Button>
        </div>
      )}
    </div>
  );
}
