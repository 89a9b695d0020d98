// Access to the guest OS. Nothing loads until the user asks: access is audited, and agents are optional.

import { useState } from "react";
import { api, unwrap, useAction } from "~/api";
import {
  Badge,
  Button,
  Card,
  ConfirmDialog,
  Field,
  Form,
  Properties,
  TextField,
  toast,
} from "~/ui";
import { saveFile, useAbortSignal } from "../transfer";
import { type Vm, vmParams } from "../vm";
import { readFile, runCommand, writeFile } from "./agent";

const NEEDS_AGENT = "Needs the QEMU guest agent.";

const guestAccess = (vm: Vm) =>
  ({
    needs: ["connect", "vms", vm.project, vm.site],
    disabledReason: vm.state !== "running" && "The VM is not running",
  }) as const;

function CommandCard({ vm }: { vm: Vm }) {
  const [command, setCommand] = useState("");
  const [result, setResult] = useState<Awaited<ReturnType<typeof runCommand>>>();
  const newSignal = useAbortSignal();
  async function run() {
    setResult(undefined);
    setResult(await runCommand(vm, command, newSignal()));
  }
  return (
    <Card title="Run a command" description={NEEDS_AGENT}>
      <Form submitLabel="Run" onSubmit={run} {...guestAccess(vm)}>
        <TextField
          label="Command"
          hint="Runs in a shell with the agent's privileges, usually those of root."
          required
          value={command}
          onChange={setCommand}
        />
      </Form>
      {result && (
        <div className="row" role="status">
          <Badge tone={result.exitCode === 0 ? "ok" : "danger"}>
            Exit status {result.exitCode}
          </Badge>
          {result.truncated && <Badge tone="warn">Output truncated</Badge>}
        </div>
      )}
      {result?.output && <pre className="vm-output">{result.output}</pre>}
    </Card>
  );
}

function DownloadCard({ vm }: { vm: Vm }) {
  const [path, setPath] = useState("");
  const newSignal = useAbortSignal();
  const download = async () =>
    saveFile(path.split(/[/\\]/).at(-1) ?? path, await readFile(vm, path, newSignal()));
  return (
    <Card title="Download a file" description={NEEDS_AGENT}>
      <Form submitLabel="Download" onSubmit={download} {...guestAccess(vm)}>
        <TextField
          label="Path in the guest"
          name="/path"
          required
          value={path}
          onChange={setPath}
        />
      </Form>
    </Card>
  );
}

function UploadCard({ vm }: { vm: Vm }) {
  const [path, setPath] = useState("");
  const [file, setFile] = useState<File>();
  const [asking, setAsking] = useState(false);
  return (
    <Card title="Upload a file" description={NEEDS_AGENT}>
      <Form submitLabel="Upload" onSubmit={() => setAsking(true)} {...guestAccess(vm)}>
        <Field label="File">
          {(control) => (
            <input
              type="file"
              {...control}
              required
              onChange={(event) => setFile(event.target.files?.[0])}
            />
          )}
        </Field>
        <TextField
          label="Destination path"
          hint="Include the file name."
          required
          value={path}
          onChange={setPath}
        />
      </Form>
      {asking && file && (
        <ConfirmDialog
          title={`Upload ${file.name}`}
          confirmLabel="Upload"
          typed={vm.name}
          onConfirm={() => writeFile(vm, path, file).then(() => toast(`Uploaded ${path}`))}
          onClose={() => setAsking(false)}
        >
          If {path} exists in the guest, it is overwritten.
        </ConfirmDialog>
      )}
    </Card>
  );
}

function Diagnostics({ vm }: { vm: Vm }) {
  const params = vmParams(vm);
  const access = guestAccess(vm);
  const identity = useAction(() => unwrap(api.GET("/api/v1/vms/{vm}/guest", { params })));
  const userData = useAction(() => unwrap(api.GET("/api/v1/vms/{vm}/user-data", { params })));
  const log = useAction(async () =>
    saveFile(
      `${vm.name}.log`,
      (await unwrap(api.GET("/api/v1/vms/{vm}/console", { params, parseAs: "blob" }))) ??
        new Blob(),
    ),
  );
  const screenshot = useAction(async () =>
    saveFile(
      `${vm.name}.png`,
      await unwrap(api.GET("/api/v1/vms/{vm}/screenshot", { params, parseAs: "blob" })),
    ),
  );
  const trigger = (action: { isPending: boolean; mutate: () => void }) => ({
    small: true,
    busy: action.isPending,
    onClick: () => action.mutate(),
  });
  return (
    <div className="stack">
      <Card
        title="Operating system"
        description={NEEDS_AGENT}
        actions={
          <Button disabledReason={access.disabledReason} {...trigger(identity)}>
            Ask the guest
          </Button>
        }
      >
        {identity.data && (
          <Properties
            items={[
              ["Name", identity.data.os],
              ["Host name", identity.data.hostname],
              ["IP addresses", identity.data.addresses.join(", ")],
            ]}
          />
        )}
      </Card>
      <Card
        title="cloud-init user data"
        description="Revealing it is audited."
        actions={
          <Button needs={["reveal", "vms", vm.project]} {...trigger(userData)}>
            Reveal
          </Button>
        }
      >
        {userData.data && (
          <pre className="vm-output">{userData.data.user_data ?? "The VM has no user data."}</pre>
        )}
      </Card>
      <Card title="Console output">
        <div className="row">
          <Button needs={access.needs} {...trigger(log)}>
            Save serial log
          </Button>
          <Button {...access} {...trigger(screenshot)}>
            Save screenshot
          </Button>
        </div>
      </Card>
    </div>
  );
}

/** Runs commands, transfers files and shows what the guest reports. */
export function GuestTab({ vm }: { vm: Vm }) {
  return (
    <div className="split">
      <div className="stack">
        <CommandCard vm={vm} />
        <div className="grid-2">
          <DownloadCard vm={vm} />
          <UploadCard vm={vm} />
        </div>
      </div>
      <Diagnostics vm={vm} />
    </div>
  );
}
