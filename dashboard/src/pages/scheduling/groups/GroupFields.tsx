// The fields of an instance group, apart from its template.

import { Card, CheckboxField, NumberField, SelectField, TextArea } from "~/ui";
import type { Binding } from "../../vm-form/binding";
import { type GroupSpec, METRICS } from "./group";

type Props = { spec: Binding<GroupSpec> };

/** The size, the spread and autoscaling. */
export function SizeFields({ spec }: Props) {
  const [autoscale, spread] = [spec.child("autoscale"), spec.child("spread")];
  const topology = spread.choice("topology", ["host", "rack", "site"], "No spread");
  const min = spec.value.size || 1;
  return (
    <Card title="Size">
      <div className="stack">
        <div className="vm-form-fields">
          <NumberField label="Instances" required min={0} {...spec.number("size")} />
          <SelectField
            label="Spread over"
            {...topology}
            onChange={(it) => (it ? topology.onChange(it) : spec.update({ spread: null }))}
          />
        </div>
        {spec.value.spread && (
          <CheckboxField label="Require an even spread" {...spread.field<boolean>("hard", false)} />
        )}
        <CheckboxField
          label="Scale with the load"
          value={!!spec.value.autoscale}
          onChange={(on) =>
            spec.update({ autoscale: on ? { min, max: 2 * min, target: 60 } : null })
          }
        />
        {spec.value.autoscale && (
          <div className="vm-form-fields">
            <NumberField label="Minimum instances" required {...autoscale.number("min")} />
            <NumberField label="Maximum instances" required {...autoscale.number("max")} />
            <NumberField label="Target per instance" required {...autoscale.number("target")} />
            <SelectField
              label="Metric"
              {...autoscale.field<string>("metric", "cpu")}
              options={Object.entries(METRICS).map(([value, label]) => ({ value, label }))}
            />
            <NumberField
              label="Scale out after (s)"
              placeholder="60"
              {...autoscale.number("scale_out_after_s")}
            />
            <NumberField
              label="Scale in after (s)"
              placeholder="300"
              {...autoscale.number("scale_in_after_s")}
            />
            <NumberField label="Warm-up (s)" placeholder="60" {...autoscale.number("warmup_s")} />
          </div>
        )}
      </div>
    </Card>
  );
}

/** Health checks, and the limits of a replacement. */
export function ReplacementFields({ spec }: Props) {
  const [health, update] = [spec.child("health"), spec.child("update")];
  const command = health.field<string[]>("command", []);
  return (
    <Card title="Health and updates">
      <div className="stack">
        <TextArea
          label="Health check command"
          name={command.name}
          rows={3}
          hint="Optional. The program and each argument on its own line; needs qemu-ga in the guest."
          value={command.value.join("\n")}
          onChange={(text) => command.onChange(text ? text.split("\n") : [])}
          onBlur={() => command.onChange(command.value.filter(Boolean))}
        />
        <div className="vm-form-fields">
          <NumberField
            label="Healthy after (s)"
            placeholder="10"
            {...health.number("ready_after_s")}
          />
          <NumberField
            label="Replace after (s)"
            placeholder="120"
            {...health.number("unhealthy_after_s")}
          />
          <NumberField
            label="Startup timeout (s)"
            placeholder="600"
            {...health.number("startup_timeout_s")}
          />
          <NumberField label="Maximum surge" placeholder="1" {...update.number("max_surge")} />
          <NumberField
            label="Maximum unavailable"
            placeholder="0"
            {...update.number("max_unavailable")}
          />
        </div>
        <CheckboxField
          label="Delete the disks of removed instances"
          hint="Otherwise they are kept as volumes."
          {...spec.field<boolean>("delete_disks", false)}
        />
      </div>
    </Card>
  );
}
