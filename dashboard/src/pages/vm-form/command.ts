// The CLI command that is equivalent to the create form.

import { stringify } from "yaml";
import type { Schema } from "~/api";
import { shellQuote } from "~/lib/format";

function size(bytes?: number | null) {
  if (!bytes) return undefined;
  return bytes % 2 ** 30 ? `${bytes / 2 ** 20}MiB` : `${bytes / 2 ** 30}GiB`;
}

function option(name: string, value?: string | number | null): string[] {
  return value ? [`--${name} ${shellQuote(String(value))}`] : [];
}

function labelOptions(name: string, labels = {}): string[] {
  return Object.entries(labels).flatMap((pair) => option(name, pair.join("=")));
}

/** Returns shell commands that create the VM. Less common settings are written to a spec file. */
export function createCommand(
  { name, spec, start }: Schema<"CreateVm">,
  project: string,
  prefer = "",
): string {
  const { image, os, cpus, memory, disk, labels, host_labels, ...rest } = spec;
  const needsFile = Object.values(rest).some((it) => it !== undefined);
  const file = `${name}.spec.yaml`;
  const command = [
    `novacron vm create ${shellQuote(name)}`,
    ...option("project", project),
    ...option("cluster", prefer && "auto"),
    ...option("prefer", prefer),
    ...option("image", image),
    ...option("os", os),
    ...option("cpus", cpus),
    ...option("memory", size(memory)),
    ...option("disk", size(disk)),
    ...labelOptions("label", labels),
    ...labelOptions("host-label", host_labels),
    ...(needsFile ? option("file", file) : []),
    ...(start === "leave-stopped" ? ["--stopped"] : []),
  ].join(" \\\n  ");
  if (!needsFile) return command;
  // YAML indents every line of a value, so no value can end the here-document.
  const text = stringify(rest, { lineWidth: 0, aliasDuplicateObjects: false });
  return `cat > ${shellQuote(file)} <<'EOF'\n${text}EOF\n${command}`;
}
