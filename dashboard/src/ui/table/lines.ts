// Sorts and groups a table's rows into the lines that it displays.

/** A row, or the heading of a group of rows. */
export type TableLine<Row> =
  { key: string; row: Row } | { key: string; group: string; size: number };

const collator = new Intl.Collator("en", { numeric: true });

/** Returns sorted rows. Numbers in text sort by value, so `web-2` precedes `web-10`. */
export function sortRows<Row>(
  rows: readonly Row[],
  by: (row: Row) => string | number,
  descending: boolean,
): Row[] {
  return [...rows].sort((first, second) => {
    const [a, b] = descending ? [by(second), by(first)] : [by(first), by(second)];
    return typeof a === "number" && typeof b === "number"
      ? a - b
      : collator.compare(String(a), String(b));
  });
}

/** Returns a line for each row and, with `groupBy`, a heading before each group. */
export function toLines<Row>(
  rows: readonly Row[],
  rowKey: (row: Row) => string,
  groupBy?: (row: Row) => string,
  sortGroups = true,
): TableLine<Row>[] {
  if (!groupBy) return rows.map((row) => ({ key: rowKey(row), row }));
  const groups = new Map<string, Row[]>();
  for (const row of rows) {
    const members = groups.get(groupBy(row)) ?? [];
    members.push(row);
    groups.set(groupBy(row), members);
  }
  const ordered = sortGroups ? sortRows([...groups], ([group]) => group, false) : [...groups];
  return ordered.flatMap(([group, members]) => [
    { key: `group ${group}`, group, size: members.length },
    ...toLines(members, rowKey),
  ]);
}
