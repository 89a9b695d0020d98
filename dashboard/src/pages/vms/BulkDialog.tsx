// Confirms a bulk action, sends its requests and shows the result for each VM.

import { useEffect, useRef, useState } from "react";
import { errorText, type Schema } from "~/api";
import { plural } from "~/lib/format";
import { CheckboxField, FormDialog, LabelsField, Progress, Table, TextField, toast } from "~/ui";
import type { BulkAction, BulkOptions } from "./bulk";

type Vm = Schema<"VmView">;

/** Browsers open six HTTP/1.1 connections to a host; the event stream and reads need the others. */
const PARALLEL_REQUESTS = 4;
const ACCEPTED = "Accepted";

/** Closing the dialog drops the unsent requests. Submitting again repeats only the failed ones. */
export function BulkDialog({
  action,
  vms,
  onClose,
}: {
  action: BulkAction;
  vms: Vm[];
  onClose: () => void;
}) {
  const [options, setOptions] = useState<BulkOptions>({
    keepDisks: false,
    setLabels: {},
    removeLabels: "",
  });
  const [typed, setTyped] = useState("");
  const [results, setResults] = useState(new Map<string, string>());
  const running = useRef<AbortController>(null);
  useEffect(() => () => running.current?.abort(), []);
  const targets = vms.filter((vm) => !action.skipReason?.(vm));
  const remaining = targets.filter((vm) => results.get(vm.id) !== ACCEPTED);
  const count = plural(targets.length, "VM");
  const phrase = `delete ${count}`;
  const prompt = `Type ${phrase} to confirm`;

  async function submit() {
    running.current = new AbortController();
    const { signal } = running.current;
    const queue = [...remaining];
    const failures: string[] = [];
    async function sendQueued() {
      while (!signal.aborted) {
        const vm = queue.shift();
        if (!vm) return;
        const result = await action.send(vm, options).then(() => ACCEPTED, errorText);
        if (result !== ACCEPTED) failures.push(`${vm.name}: ${result}`);
        setResults((before) => new Map(before).set(vm.id, result));
      }
    }
    await Promise.all(Array.from({ length: PARALLEL_REQUESTS }, sendQueued));
    if (failures.length > 0 && !signal.aborted)
      throw new Error(`${plural(failures.length, "request")} failed. ${failures[0]}`);
    const accepted = targets.length - queue.length - failures.length;
    toast(`${action.label}: accepted for ${accepted} of ${count}`);
    if (!signal.aborted) onClose();
  }

  function status(vm: Vm) {
    const reason = action.skipReason?.(vm);
    return reason ? `Skipped: ${reason}` : (results.get(vm.id) ?? vm.state);
  }
  const noLabels = !options.removeLabels.trim() && Object.keys(options.setLabels).length === 0;
  return (
    <FormDialog
      wide
      keepOpen
      title={`${action.label} ${count}`}
      submitLabel={`${action.label} ${plural(remaining.length, "VM")}`}
      danger={action.danger}
      disabledReason={
        (action.label === "Delete" && typed.trim() !== phrase && prompt) ||
        (action.label === "Label" && noLabels && "Enter a label to set or remove")
      }
      onSubmit={submit}
      onClose={onClose}
    >
      <p>{action.description}</p>
      <div className="vm-bulk-targets">
        <Table
          label="Selection"
          rows={vms}
          rowKey={(vm) => vm.id}
          columns={[
            { header: "VM", cell: (vm) => `${vm.project}/${vm.name}` },
            { header: "Status", cell: status },
          ]}
        />
      </div>
      {action.label === "Label" && (
        <>
          <LabelsField
            label="Labels to set"
            value={options.setLabels}
            onChange={(setLabels) => setOptions({ ...options, setLabels })}
          />
          <TextField
            label="Labels to remove"
            hint="Keys, separated by commas"
            value={options.removeLabels}
            onChange={(removeLabels) => setOptions({ ...options, removeLabels })}
          />
        </>
      )}
      {action.label === "Delete" && (
        <>
          <CheckboxField
            label="Keep the disks as volumes"
            disabled={results.size > 0}
            value={options.keepDisks}
            onChange={(keepDisks) => setOptions({ ...options, keepDisks })}
          />
          <TextField label={prompt} value={typed} onChange={setTyped} />
        </>
      )}
      {results.size > 0 && (
        <Progress
          label="Accepted requests"
          value={targets.length - remaining.length}
          max={targets.length}
        />
      )}
    </FormDialog>
  );
}
