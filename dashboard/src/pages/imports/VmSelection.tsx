// Selects, orders and renames the VMs of a new batch.

import { useInfiniteQuery } from "@tanstack/react-query";
import { ArrowDown, ArrowUp, RefreshCw } from "lucide-react";
import { api, type Schema, unwrap } from "~/api";
import { formatBytes, MISSING, plural } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import { Button, Card, Dialog, Field, Section, StateBadge, Table } from "~/ui";
import { NoteList, type SourceVm } from "./batch";

const VMS_PATH = "/api/v1/import-sources/{import-source}/vms";

type Entry = Schema<"BatchVm">;

interface SelectionProps {
  list: ReturnType<typeof useSourceVms>;
  /** The selected VMs, by their ids on the source. */
  value: Entry[];
  onChange: (value: Entry[]) => void;
}

/** Lists the VMs of a source. Each page needs a login there, so only `reload` reads them again. */
export function useSourceVms(source: string) {
  const path = { "import-source": source };
  const { data, error, isPending, isFetching, hasNextPage, ...query } = useInfiniteQuery({
    queryKey: [VMS_PATH, source],
    queryFn: ({ pageParam: offset, signal }) =>
      unwrap(api.GET(VMS_PATH, { params: { path, query: { offset } }, signal })),
    initialPageParam: 0,
    getNextPageParam: (last) => last.next_offset,
    enabled: source !== "",
    meta: { live: [] },
    staleTime: Number.POSITIVE_INFINITY,
    gcTime: 0,
  });
  const all: SourceVm[] = data?.pages.flatMap((page) => page.items) ?? [];
  return {
    // A VM that is created between two reads can put another one on both pages.
    items: [...new Map(all.map((vm) => [vm.id, vm])).values()],
    total: data?.pages[0]?.total,
    isPending,
    isFetching,
    error,
    hasMore: hasNextPage,
    loadMore: () => {
      if (!isFetching && !error) void query.fetchNextPage({ cancelRefetch: false });
    },
    reload: () => void query.refetch(),
  };
}

function VmState({ vm }: { vm: SourceVm }) {
  if (!vm.spec) return <StateBadge state="blocked" tone="danger" />;
  return <StateBadge state={vm.is_running ? "running" : "stopped"} />;
}

/** The VMs of the source, each with a checkbox. */
export function VmChoice({ list, value, onChange }: SelectionProps) {
  const { dialog, open, close } = useDialog();
  const toggle = (from: string, checked: boolean) =>
    onChange(checked ? [...value, { from }] : value.filter((it) => it.from !== from));
  const showNotes = (vm: SourceVm) =>
    open(
      <Dialog title={`Notes on ${vm.name}`} wide onClose={close}>
        <NoteList notes={vm.notes} />
      </Dialog>,
    );
  const checkbox = (vm: SourceVm) => {
    const checked = value.some((it) => it.from === vm.id);
    return (
      <input
        type="checkbox"
        aria-label={`Select ${vm.name}`}
        disabled={!vm.spec && !checked}
        checked={checked}
        onChange={(event) => toggle(vm.id, event.target.checked)}
      />
    );
  };
  const notes = (vm: SourceVm) => {
    if (vm.notes.length === 0) return MISSING;
    const blockers = vm.notes.filter((it) => it.kind === "blocked").map((it) => it.text);
    return (
      <>
        <Button variant="ghost" small onClick={() => showNotes(vm)}>
          {plural(vm.notes.length, "note")}
        </Button>{" "}
        {blockers.join("; ")}
      </>
    );
  };
  return (
    <Section
      title="VMs on the source"
      actions={
        <Button icon={RefreshCw} busy={list.isFetching} onClick={list.reload}>
          Reload
        </Button>
      }
    >
      <Table<SourceVm>
        label="VMs on the source"
        list={list}
        rowKey={(it) => it.id}
        empty="The source has no VMs"
        columns={[
          { header: "Import", width: 70, cell: checkbox },
          { header: "Name", cell: (it) => it.name },
          { header: "State", width: 110, cell: (it) => <VmState vm={it} /> },
          {
            header: "Disks",
            width: 110,
            secondary: true,
            cell: (it) => formatBytes(it.disks.reduce((sum, disk) => sum + disk.size, 0)),
          },
          { header: "Notes", cell: notes },
        ]}
      />
      {dialog}
    </Section>
  );
}

/** The selected VMs in their order, each with an optional new name. */
export function VmOrder({ list, value, onChange }: SelectionProps) {
  const rename = (entry: Entry, name: string) =>
    onChange(value.map((it) => (it === entry ? { ...it, name: name || undefined } : it)));
  function move(entry: Entry, index: number) {
    const others = value.filter((it) => it !== entry);
    onChange([...others.slice(0, index), entry, ...others.slice(index)]);
  }
  return (
    <Card title="Order and names" description="The VMs are copied and cut over in this order.">
      {value.map((entry, index) => {
        const name = list.items.find((it) => it.id === entry.from)?.name ?? entry.from;
        return (
          <Field key={entry.from} label={`${index + 1}. New name of ${name}`}>
            {(control) => (
              <div className="input-group">
                <input
                  className="input"
                  autoComplete="off"
                  placeholder="The old name, in lower case and with hyphens"
                  {...control}
                  value={entry.name ?? ""}
                  onChange={(event) => rename(entry, event.target.value)}
                />
                <Button
                  iconOnly
                  icon={ArrowUp}
                  disabled={index === 0}
                  onClick={() => move(entry, index - 1)}
                >
                  Move {name} up
                </Button>
                <Button
                  iconOnly
                  icon={ArrowDown}
                  disabled={index === value.length - 1}
                  onClick={() => move(entry, index + 1)}
                >
                  Move {name} down
                </Button>
              </div>
            )}
          </Field>
        );
      })}
    </Card>
  );
}
