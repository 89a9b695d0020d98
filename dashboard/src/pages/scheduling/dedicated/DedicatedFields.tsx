// The fields of the VM form for pinned CPUs, hugepages and devices.

import { useState } from "react";
import * as bounds from "~/api/bounds";
import { CheckboxField, ListField, NumberField, SelectField, TextField } from "~/ui";
import type { SpecProps } from "../../vm-form/binding";
import { formatDevices, parseDevices } from "./devices";

/** Edits `spec.dedicated`. */
export function DedicatedFields({ spec }: SpecProps) {
  const dedicated = spec.child("dedicated");
  const devices = dedicated.field<Record<string, number>>("devices", {});
  const named = dedicated.field<string[]>("host_devices", []);
  const [typed, setTyped] = useState("");
  const stored = formatDevices(devices.value);
  return (
    <>
      <TextField
        label="PCI devices"
        name={devices.name}
        hint="Device pools and counts, such as a100=2. A VM with devices cannot migrate."
        value={formatDevices(parseDevices(typed)) === stored ? typed : stored}
        onChange={(text) => {
          setTyped(text);
          devices.onChange(text ? parseDevices(text) : undefined);
        }}
      />
      <ListField
        label="Host devices"
        hint="Names of USB devices, serial ports, drives or folders, separated by commas"
        {...named}
        onChange={(names) => named.onChange(names.length > 0 ? names : undefined)}
      />
      <SelectField label="Hugepages" {...dedicated.choice("hugepages", ["2MiB", "1GiB"], "None")} />
      <NumberField
        label="NUMA nodes"
        {...bounds.DedicatedResources.numa_nodes}
        hint="Defaults to 1 with pinning or hugepages"
        {...dedicated.number("numa_nodes")}
      />
      <CheckboxField label="Pin to dedicated cores" {...dedicated.field("cpus", false)} />
    </>
  );
}
