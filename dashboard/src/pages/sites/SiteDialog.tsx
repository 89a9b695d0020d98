// The form that creates or edits a site.

import { useState } from "react";
import { api, unwrap } from "~/api";
import * as bounds from "~/api/bounds";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { Binding } from "~/pages/vm-form/binding";
import { FormDialog, LabelsField, ListField, NumberField, TextField } from "~/ui";
import { SITE_PATH, type Site } from "./sites";

const TIMERS = [
  {
    key: "lease_ms",
    label: "Lease (seconds)",
    hint: "Silence after which a host's HA VMs restart elsewhere",
  },
  {
    key: "startup_grace_ms",
    label: "Startup grace (seconds)",
    hint: "Time that the other hosts get to boot after a power cut",
  },
] as const;

/** Edits `old`, or creates a site. An emptied field returns to its default. */
export function SiteDialog({ old, onClose }: { old?: Site; onClose: () => void }) {
  const draft = useDraft(old, {});
  const [labels, setLabels] = useState(old?.labels ?? {});
  const body = { ...draft.body, labels };
  const spec = new Binding(body.spec, "/spec", draft.setSpec);
  const save = () =>
    old
      ? unwrap(
          api.PUT(SITE_PATH, {
            params: { path: { site: old.id }, header: ifUnchanged(old) },
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/sites", { body }));
  return (
    <FormDialog
      title={old ? `Edit site ${old.name}` : "Create site"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...draft.nameField} />
      <TextField label="Description" {...spec.text("description")} />
      <LabelsField value={labels} onChange={setLabels} />
      <TextField
        label="Time zone"
        placeholder="UTC"
        hint="Of the windows and caps, such as Europe/Oslo"
        {...spec.text("time_zone")}
      />
      <ListField
        label="Maintenance windows"
        placeholder="Any time"
        hint="When automatic rebalancing may move VMs, such as 22:00-06:00"
        {...spec.field<string[]>("maintenance_windows", [])}
      />
      <TextField
        label="Bandwidth caps"
        hint="Such as mon-fri 08:00-18:00 2Mbit/s; else 20Mbit/s"
        {...spec.text("link_caps")}
      />
      {TIMERS.map(({ key, label, hint }) => {
        const { name, value, onChange } = spec.child("failover").number(key);
        const { min, max } = bounds.FailoverTimers[key];
        return (
          <NumberField
            key={key}
            {...{ label, name, hint }}
            min={min / 1000}
            max={max / 1000}
            step="any"
            placeholder="Default"
            value={value / 1000}
            onChange={(seconds) => onChange(Math.round(seconds * 1000))}
          />
        );
      })}
    </FormDialog>
  );
}
