// The form's fields for a VM's placement rules.

import type { ReactNode } from "react";
import type { Schema } from "~/api";
import * as bounds from "~/api/bounds";
import { CheckboxField, LabelsField, NumberField, SelectField, TextField } from "~/ui";
import type { Binding, SpecProps } from "./binding";
import { DeviceList } from "./DeviceFields";

type AffinityRule = Schema<"AffinityRule">;

function Rule<T extends AffinityRule>({
  rule,
  children,
}: {
  rule: Binding<T>;
  children?: ReactNode;
}) {
  return (
    <div className="vm-form-fields">
      <LabelsField label="Selected VMs" {...rule.field("selector", {})} />
      <SelectField
        label="Failure domain"
        options={["host", "rack", "site"]}
        {...rule.field<string>("topology", "host")}
      />
      {children}
      <NumberField
        label="Weight"
        {...bounds.AffinityRule.weight}
        hint="Makes the rule a preference; leave empty for a hard rule"
        {...rule.field("weight", Number.NaN)}
      />
    </div>
  );
}

/** Affinity, spread, tolerations, the scheduling policy and preemption. */
export function RuleFields({ spec }: SpecProps) {
  const rules = spec.child("placement");
  const initial = { selector: spec.value.labels ?? {} };
  return (
    <details className="vm-form-section">
      <summary>Scheduling rules</summary>
      <div className="stack">
        <DeviceList
          noun="affinity rule"
          initial={initial}
          {...rules.field<AffinityRule[]>("affinity", [])}
        >
          {(rule) => <Rule rule={rule} />}
        </DeviceList>
        <DeviceList
          noun="anti-affinity rule"
          initial={initial}
          {...rules.field<AffinityRule[]>("anti_affinity", [])}
        >
          {(rule) => <Rule rule={rule} />}
        </DeviceList>
        <DeviceList
          noun="spread rule"
          initial={initial}
          {...rules.field<Schema<"SpreadRule">[]>("spread", [])}
        >
          {(rule) => (
            <Rule rule={rule}>
              <NumberField
                label="Maximum skew"
                min={1}
                placeholder="1"
                {...rule.number("max_skew")}
              />
            </Rule>
          )}
        </DeviceList>
        <DeviceList
          noun="toleration"
          initial={{ key: "" }}
          {...rules.field<Schema<"Toleration">[]>("tolerations", [])}
        >
          {(it) => (
            <div className="vm-form-fields">
              <TextField label="Taint key" required {...it.text("key")} />
              <TextField label="Taint value" placeholder="Any" {...it.text("value")} />
            </div>
          )}
        </DeviceList>
        <TextField
          label="Scheduling policy"
          placeholder="default"
          hint="balanced, pack, spread, or the name of a custom policy"
          {...rules.text("policy")}
        />
        <CheckboxField
          label="Let the rebalancer migrate this VM"
          {...rules.field("rebalance", true)}
        />
        <CheckboxField
          label="Allow other sites"
          hint="Drains, replicas and failover may choose a host outside the VM's site"
          {...rules.field("across_sites", false)}
        />
        <CheckboxField
          label="Preempt other VMs"
          hint="Stops preemptible VMs of lower priority if no host has room"
          {...rules.field("preempt", false)}
        />
        <CheckboxField
          label="Preemptible"
          hint="A VM of higher priority may stop this one, which keeps its disks"
          {...rules.field("preemptible", false)}
        />
      </div>
    </details>
  );
}
