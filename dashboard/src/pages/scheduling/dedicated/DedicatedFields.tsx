// The fields of the VM form for pinned CPUs, hugepages, and PCI and USB devices.

import { useState } from "react";
import * as bounds from "~/api/bounds";
import { CheckboxField, ListField, NumberField, SelectField, TextField } from "~/ui";
import type { SpecProps } from "../../vm-form/binding";
import { formatDevices, parseDevices } from "./devices";

/** Edits `spec.dedicated`. */
export function DedicatedFields({ spec }: SpecProps) {
  const dedicated = spec.child("dedicated");
  const devices = dedicated.field<Record<string, number>>("devices", {});
  const usb = dedicated.field<string[]>("usb", []);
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
        label="USB devices"
        hint="Names that hosts offer to the project, separated by commas"
        {...usb}
        onChange={(names) => usb.onChange(names.length > 0 ? names : undefined)}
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
