// The form for the rebalancer's settings.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { Binding } from "~/pages/vm-form/binding";
import { CheckboxField, FormDialog, NumberField, SelectField, SizeField, TextField } from "~/ui";

/** Each number's key and label, and the size of the label's unit in the API's unit. */
const NUMBERS = [
  ["cpu_percent", "CPU threshold (%)", 1],
  ["memory_percent", "Memory threshold (%)", 1],
  ["cooldown", "Cooldown (minutes)", 60_000],
  ["duration_max", "Longest migration (minutes)", 60_000],
  ["bandwidth", "Assumed bandwidth (Mbit/s)", 1_000_000],
  ["parallel", "Concurrent migrations", 1],
  ["moves_per_hour", "Moves per hour", 1],
] as const;

/** An emptied field returns to its default. */
export function SettingsDialog({
  old,
  onClose,
}: {
  old: Schema<"RebalancerSettings">;
  onClose: () => void;
}) {
  const [draft, setDraft] = useState(old);
  const [windows, setWindows] = useState(old.windows?.join(", ") ?? "");
  const settings = new Binding(draft, "", setDraft);
  const body = { ...draft, windows: windows.split(/[\s,]+/).filter(Boolean) };
  return (
    <FormDialog
      title="Rebalancer settings"
      submitLabel="Save"
      onSubmit={() => unwrap(api.PUT("/api/v1/rebalancer", { body }))}
      onClose={onClose}
    >
      <SelectField
        label="Mode"
        {...settings.text("mode")}
        options={[
          { value: "off", label: "Off" },
          { value: "recommend", label: "Recommend: an operator applies plans" },
          { value: "automatic", label: "Automatic" },
        ]}
      />
      <SelectField
        label="Goal"
        {...settings.text("goal")}
        options={[
          { value: "relieve", label: "Relieve contended hosts" },
          { value: "balance", label: "Also even out the load" },
          { value: "consolidate", label: "Also empty hosts" },
        ]}
      />
      <TextField
        label="Time windows (UTC)"
        name="/windows"
        hint="When automatic migrations may start, such as 22:00-06:00"
        placeholder="Any time"
        value={windows}
        onChange={setWindows}
      />
      {NUMBERS.map(([key, label, unit]) => {
        const { name, value, onChange } = settings.number(key);
        return (
          <NumberField
            key={key}
            {...{ label, name }}
            step="any"
            placeholder="Default"
            value={value / unit}
            onChange={(next) => onChange(Math.round(next * unit))}
          />
        );
      })}
      <SizeField label="Data per hour" {...settings.number("bytes_per_hour")} />
      <CheckboxField label="Move VMs between sites" {...settings.field("across_sites", false)} />
    </FormDialog>
  );
}
