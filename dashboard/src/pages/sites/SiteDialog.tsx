// The form that creates or edits a site.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import * as bounds from "~/api/bounds";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { type Variables, VariablesField } from "~/pages/blueprints/VariablesField";
import { Binding } from "~/pages/vm-form/binding";
import {
  CheckboxField,
  FormDialog,
  LabelsField,
  ListField,
  NumberField,
  SelectField,
  TextField,
} from "~/ui";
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

const NEW_UPS = { name: "ups", address: "", delay_ms: 120_000 };

function UpsFields({ ups }: { ups: Binding<Schema<"UpsSettings">> }) {
  const delay = ups.number("delay_ms");
  return (
    <>
      <TextField
        label="UPS name"
        required
        hint="As in the server's ups.conf"
        {...ups.text("name")}
      />
      <TextField
        label="NUT server"
        required
        hint="With a port, such as 192.168.12.5:3493"
        {...ups.text("address")}
      />
      <NumberField
        label="Time on battery (seconds)"
        name={delay.name}
        required
        hint="With a low battery, the hosts shut down at once"
        min={0}
        max={bounds.UpsSettings.delay_ms.max / 1000}
        step="any"
        value={delay.value / 1000}
        onChange={(seconds) => delay.onChange(Math.round(seconds * 1000))}
      />
    </>
  );
}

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
      <VariablesField
        hint="They replace those of a blueprint"
        {...spec.field<Variables>("variables", {})}
      />
      <TextField
        label="Time zone"
        placeholder="UTC"
        hint="Of the windows and caps, such as Europe/Oslo"
        {...spec.text("time_zone")}
      />
      <ListField
        label="Maintenance windows"
        placeholder="Any time"
        hint="When upgrades, rollouts and rebalancing may disturb the site, such as 22:00-06:00"
        {...spec.field<string[]>("maintenance_windows", [])}
      />
      <TextField
        label="Bandwidth caps"
        hint="Such as mon-fri 08:00-18:00 2Mbit/s; else 20Mbit/s"
        {...spec.text("link_caps")}
      />
      <CheckboxField
        label="Metered uplink"
        hint="Hosts send as little as possible, and take up to a minute to notice an outage"
        {...spec.field<boolean>("metered", false)}
      />
      <TextField
        label="Migration network"
        hint="Optional subnet, such as 10.20.0.0/24"
        {...spec.text("migration_network")}
      />
      <TextField
        label="Replication network"
        hint="Optional subnet"
        {...spec.text("replication_network")}
      />
      <SelectField
        label="Encryption"
        options={[
          { value: "off", label: "Only where a project asks for it" },
          { value: "on", label: "All VMs" },
          { value: "strict", label: "All VMs, unlocked by another host or the control plane" },
        ]}
        {...spec.field<Schema<"SiteEncryption">>("encryption", "off")}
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
      <CheckboxField
        label="Shut the hosts down when a UPS is on battery"
        value={Boolean(body.spec.ups)}
        onChange={(hasUps) => spec.update({ ups: hasUps ? NEW_UPS : undefined })}
      />
      {body.spec.ups && (
        <UpsFields ups={new Binding(body.spec.ups, "/spec/ups", (ups) => spec.update({ ups }))} />
      )}
    </FormDialog>
  );
}
