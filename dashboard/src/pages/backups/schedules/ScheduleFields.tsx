// The fields of a schedule's action, times and policies.

import { ApiError, errorText, useApi } from "~/api";
import { useDebounced } from "~/lib/hooks";
import {
  Card,
  CheckboxField,
  LabelsField,
  Notice,
  NumberField,
  SelectField,
  TextArea,
  TextField,
} from "~/ui";
import type { Binding } from "../../vm-form/binding";
import { ACTIONS, type Settings, ZonedTimes } from "./schedule";

type Props = { spec: Binding<Settings> };

/** The properties of all kinds of actions. */
type AnyAction = Record<"repository" | "to" | "url" | "secret" | "expect", string> & {
  keep: number;
  command: string[];
  images: boolean;
};

/** The options of the chosen action, and its VMs. */
export function ActionFields({ spec }: Props) {
  const { kind } = spec.value.action;
  const action = spec.child("action") as unknown as Binding<AnyAction>;
  const command = action.field<string[]>("command", []);
  return (
    <>
      {ACTIONS[kind].vms && (
        <LabelsField
          label="VM labels"
          hint="Pairs of key=value that a VM must have. Empty selects all VMs of the project."
          {...spec.field<Record<string, string>>("selector", {})}
        />
      )}
      {ACTIONS[kind].repository && (
        <TextField
          label="Repository"
          placeholder="The default one"
          {...action.text("repository")}
        />
      )}
      {kind === "sync" && <TextField label="Copy to repository" required {...action.text("to")} />}
      {kind === "snapshot" && (
        <NumberField label="Snapshots to keep" required min={1} {...action.number("keep")} />
      )}
      {kind === "webhook" && <TextField label="URL" required {...action.text("url")} />}
      {kind === "webhook" && (
        <TextField label="Name of the signing secret" {...action.text("secret")} />
      )}
      {kind === "boot-test" && (
        <TextField label="Expected console text" {...action.text("expect")} />
      )}
      {kind === "control-plane-backup" && (
        <CheckboxField label="Include images" {...action.field<boolean>("images", false)} />
      )}
      {kind === "command" && (
        <TextArea
          label="Command"
          name={command.name}
          required
          rows={3}
          hint="The program and each argument on its own line; needs qemu-ga in the guest."
          value={command.value.join("\n")}
          onChange={(text) => command.onChange(text.split("\n"))}
          onBlur={() => command.onChange(command.value.filter(Boolean))}
        />
      )}
    </>
  );
}

/** The expression and time zone, with a preview of the next runs. */
export function TimeFields({ spec }: Props) {
  const cron = useDebounced(spec.value.cron);
  const { time_zone = "UTC" } = spec.value;
  const query = { cron, time_zone };
  const { data, error } = useApi("/api/v1/schedule-preview", { query }, { enabled: !!cron });
  const invalid = error instanceof ApiError && error.fields[0];
  const zones = new Set(["UTC", time_zone, ...Intl.supportedValuesOf("timeZone")]);
  return (
    <Card title="Times">
      <div className="stack">
        <TextField
          label="Cron expression"
          required
          hint="Minute, hour, day of month, month and day of week"
          {...spec.text("cron")}
        />
        <SelectField label="Time zone" {...spec.text("time_zone")} options={[...zones]} />
        {error && (
          <Notice tone="warn">
            {invalid
              ? `The ${invalid.pointer === "/cron" ? "expression" : "time zone"} ${invalid.message}.`
              : errorText(error)}
          </Notice>
        )}
        {data && <p>{data.description}</p>}
        {data && <ZonedTimes times={data.times} timeZone={time_zone} />}
      </div>
    </Card>
  );
}

/** The handling of slow, failed and late runs. */
export function PolicyFields({ spec }: Props) {
  return (
    <Card title="Policies">
      <div className="stack">
        <NumberField label="Timeout (s)" placeholder="Default" {...spec.number("timeout_s")} />
        <NumberField label="Retries" placeholder="0" {...spec.number("retries")} />
        <NumberField
          label="First retry after (s)"
          placeholder="60"
          {...spec.number("retry_delay_s")}
        />
        <NumberField label="Jitter (s)" placeholder="0" {...spec.number("jitter_s")} />
        <SelectField
          label="Overlapping runs"
          {...spec.choice("overlap", ["skip", "queue", "replace"])}
        />
        <SelectField label="Missed runs" {...spec.choice("missed", ["skip", "run-latest"])} />
      </div>
    </Card>
  );
}
