// Parts that the federation tabs and dialogs share.

import { type Schema, useApi } from "~/api";
import { type Column, type FieldProps, LabelsField, Meter, SelectField, StateBadge } from "~/ui";
import { freshness, type Source } from "./freshness";

/** A peer's changes cause no events here. Members read their peers at the same interval. */
export const POLL = { pollMs: 5000 };

/** The name of an entry's cluster. */
export const CLUSTER_COLUMN: Column<Source> = {
  header: "Cluster",
  cell: (it) => it.cluster,
  sortBy: (it) => it.cluster,
};

/** The age of an entry, marked if its cluster is unreachable. */
export const AGE_COLUMN: Column<Source> = {
  header: "As of",
  width: 220,
  cell: (it) => (
    <>
      {!it.reachable && <StateBadge state="unreachable" />} {freshness(it).age}
    </>
  ),
};

type Resources = { capacity: Schema<"ResourceAmounts">; allocated: Schema<"ResourceAmounts"> };

/** Columns for the allocated share of the CPUs and of the memory. */
export function resourceColumns<Row>(of: (row: Row) => Resources | null | undefined) {
  const column = (header: string, key: "cpus" | "memory"): Column<Row> => ({
    header,
    secondary: true,
    cell: (row) => {
      const it = of(row);
      return it && <Meter label={header} value={it.allocated[key]} max={it.capacity[key]} />;
    },
  });
  return [column("CPUs", "cpus"), column("Memory", "memory")];
}

/** Returns the names of the peers that share `project`; undefined while they load. */
export function usePeerNames(project: string) {
  const { data } = useApi("/api/v1/federation/clusters", { query: { project } });
  return data?.items.filter((it) => it.projects.includes(project) && !it.local).map(nameOf);
}

const nameOf = (it: Source) => it.cluster;

/** Chooses one of the peers that share `project`. */
export function PeerField({
  project,
  ...field
}: Omit<FieldProps, "label"> & {
  project: string;
  value: string;
  onChange: (peer: string) => void;
  disabled?: boolean;
}) {
  const peers = usePeerNames(project);
  const hint = peers?.length === 0 && `No peer shares project ${project}`;
  return <SelectField label="Peer" required hint={hint} options={peers ?? []} {...field} />;
}

/** Edits the peer's names for this cluster's networks and pools. */
export function MappingFields({
  at,
  value,
  onChange,
}: {
  /** The JSON pointer of the mappings. */
  at: string;
  value: Schema<"VmMappings">;
  onChange: (mappings: Schema<"VmMappings">) => void;
}) {
  return (
    <>
      <LabelsField
        label="Network mappings"
        name={`${at}/networks`}
        hint="Pairs of here=there. Other networks keep their names."
        value={value.networks ?? {}}
        onChange={(networks) => onChange({ ...value, networks })}
      />
      <LabelsField
        label="Pool mappings"
        name={`${at}/pools`}
        hint="Pairs of here=there. A host's default location is -."
        value={value.pools ?? {}}
        onChange={(pools) => onChange({ ...value, pools })}
      />
    </>
  );
}
