// Creates an image from a local file, the catalogue or a URL.

import { useId, useRef, useState } from "react";
import { api, errorText, unwrap, useApi, usePermissions, useProject } from "~/api";
import { shellQuote } from "~/lib/format";
import {
  Button,
  Command,
  Dialog,
  ErrorNotice,
  Field,
  Form,
  ProjectField,
  SelectField,
  TextField,
  toast,
} from "~/ui";
import { TransferProgress } from "./TransferProgress";
import { runTransfer, type Sender, transfers, upload } from "./transfers";

const NEEDS_CONVERSION = /\.(vmdk|vhdx?|vdi|ova|zip|tar|t?gz|xz|zst|bz2)$/i;
const FROM_URL = "URL";

function suggestName(fileName: string): string {
  const stem = fileName.toLowerCase().replace(/(\.[a-z][a-z0-9]{1,4})+$/, "");
  return stem
    .replace(/[^a-z0-9]+/g, "-")
    .slice(0, 63)
    .replace(/^-|-$/g, "");
}

/** Closing the dialog leaves a transfer running; its Cancel button ends it. */
export function AddImageDialog({
  action,
  onClose,
}: {
  action: "Upload" | "Pull";
  onClose: () => void;
}) {
  const id = useId();
  const body = useRef<HTMLDivElement>(null);
  const [project, setProject] = useState(useProject().current);
  const [file, setFile] = useState<File>();
  const [entry, setEntry] = useState("");
  const [url, setUrl] = useState("");
  const [checksum, setChecksum] = useState("");
  const [typedName, setName] = useState<string>();
  const [chosenFormat, setFormat] = useState<string>();
  const denial = usePermissions().denial("write", "members");
  const catalogue = useApi(
    "/api/v1/image-imports/catalogue",
    {},
    { enabled: action === "Pull", live: [] },
  );
  const transfer = transfers.useValue().find((it) => it.id === id);

  const entries = catalogue.data?.items ?? [];
  const isUrl = entry === FROM_URL;
  const source = file?.name ?? (isUrl ? url : entry);
  const origin = entries.find((it) => it.name === entry)?.url;
  const fileName = file?.name ?? (origin ?? url).split(/[?#]/)[0]?.split("/").pop() ?? "";
  const name = typedName ?? suggestName(origin ? entry : fileName);
  const format = chosenFormat ?? (NEEDS_CONVERSION.test(fileName) ? "convert" : "native");
  const convert = format === "convert";
  const command = ["import", name, "--disk", origin ?? source];

  const pull: Sender = (signal) =>
    unwrap(
      api.POST("/api/v1/image-imports/pull", {
        params: { query: { project, convert } },
        body: { name, source, checksum: (isUrl && checksum) || undefined },
        signal,
      }),
    );

  async function submit() {
    const query = { name, project, convert: String(convert), raw: String(format === "raw") };
    try {
      if (await runTransfer(id, name, file ? upload(file, query) : pull))
        toast(`Created image ${name}`);
      if (body.current) onClose();
    } catch (error) {
      if (body.current) throw error;
      toast(`Cannot create image ${name}. ${errorText(error)}`, "danger");
    }
  }

  return (
    <Dialog title={`${action} image`} onClose={onClose}>
      <Form
        submitLabel={action}
        onSubmit={submit}
        onCancel={transfer?.cancel ?? onClose}
        needs={["write", "images", project]}
        disabledReason={convert && denial}
      >
        <div ref={body} className="stack" inert={Boolean(transfer)}>
          {action === "Upload" ? (
            <Field
              label="File"
              hint="qcow2, raw, ISO, VMDK, VHD, VHDX, VDI, or an OVA or archive with one disk"
            >
              {(control) => (
                <input
                  type="file"
                  required
                  {...control}
                  onChange={(event) => setFile(event.target.files?.[0])}
                />
              )}
            </Field>
          ) : (
            <SelectField
              label="Source"
              name={isUrl ? undefined : "/source"}
              required
              value={entry}
              onChange={setEntry}
              options={[
                ...entries.map((it) => it.name),
                { value: FROM_URL, label: "Another URL", disabled: Boolean(denial) },
              ]}
            />
          )}
          {catalogue.error && <ErrorNotice error={catalogue.error} />}
          {isUrl && (
            <>
              <TextField
                label="URL"
                name="/source"
                type="url"
                required
                value={url}
                onChange={setUrl}
              />
              <TextField
                label="Checksum"
                name="/checksum"
                hint="Optional: sha256:HEX, or the URL of a checksum list"
                value={checksum}
                onChange={setChecksum}
              />
            </>
          )}
          <TextField
            label="Name"
            name="/name"
            required
            maxLength={63}
            pattern="[a-z0-9]([a-z0-9\-]*[a-z0-9])?"
            hint="Lowercase letters, digits and hyphens"
            value={name}
            onChange={setName}
          />
          <ProjectField value={project} onChange={setProject} />
          <SelectField
            label="Format"
            value={format}
            onChange={setFormat}
            hint={
              convert &&
              denial &&
              `${denial} to convert on a member. This command converts on your own machine:`
            }
            options={[
              { value: "native", label: "Use as it is (qcow2, raw or ISO)" },
              { value: "convert", label: "Unpack and convert" },
              {
                value: "raw",
                label: "Treat any content as a raw disk",
                disabled: action === "Pull",
              },
            ]}
          />
          {convert && denial && (
            <Command
              text={`novacron image ${command.map(shellQuote).join(" ")} --project ${project}`}
            />
          )}
        </div>
        {transfer && (
          <>
            <TransferProgress {...transfer} />
            <Button onClick={onClose}>Continue in the background</Button>
          </>
        )}
      </Form>
    </Dialog>
  );
}
