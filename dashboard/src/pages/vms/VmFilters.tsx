// The search box and filters of the VM list.

import { X } from "lucide-react";
import { Link, useSearchParams } from "react-router";
import type { Schema } from "~/api";
import { formatNumber, sentenceCase } from "~/lib/format";
import { useUrlState } from "~/lib/url-state";
import { Button, SearchInput, Select } from "~/ui";

/** A link that narrows the list to one host or site, or by one more label. */
export function FilterLink({ name, value }: { name: "host" | "site" | "label"; value: string }) {
  const next = new URLSearchParams(useSearchParams()[0]);
  if (name !== "label") next.set(name, value);
  else if (!next.getAll(name).includes(value)) next.append(name, value);
  return (
    <Link
      to={`?${next}`}
      className={name === "label" ? "label-chip" : undefined}
      title={`Filter by ${name} ${value}`}
    >
      {value}
    </Link>
  );
}

/** Edits the filters in the URL. `summary` supplies the choices. */
export function VmFilters({ summary }: { summary?: Schema<"VmSearchResult"> }) {
  const [params, setParams] = useSearchParams();
  const [text, setText] = useUrlState("q");
  const [state, setState] = useUrlState("state");
  const [group, setGroup] = useUrlState("group");
  const states = Object.entries(summary?.states ?? {}).map(([value, count]) => ({
    value,
    label: `${sentenceCase(value)} (${formatNumber(count)})`,
  }));
  const groups = (summary?.label_keys ?? []).map((value) => ({
    value,
    label: `Group by ${value}`,
  }));
  const pairs = [...params];
  return (
    <div className="toolbar">
      <SearchInput
        label="Search VMs"
        placeholder="Name, host, label or IP address"
        value={text}
        onChange={setText}
      />
      <Select
        label="State"
        value={state}
        onChange={setState}
        options={[{ value: "", label: "All states" }, ...states]}
      />
      <Select
        label="Group by label"
        value={group}
        onChange={setGroup}
        options={[{ value: "", label: "No grouping" }, ...groups]}
      />
      {pairs
        .filter(([name]) => ["host", "site", "label"].includes(name))
        .map((pair) => (
          <Button
            key={pair.join()}
            icon={X}
            onClick={() => setParams(pairs.filter((it) => it !== pair))}
          >
            <span className="visually-hidden">Remove filter </span>
            {pair.join(": ")}
          </Button>
        ))}
    </div>
  );
}
