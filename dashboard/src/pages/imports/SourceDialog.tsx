// The form that adds or edits an import source.

import { api, type Schema, unwrap } from "~/api";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { SiteField } from "~/pages/sites/SiteField";
import { Binding } from "~/pages/vm-form/binding";
import { CheckboxField, FormDialog, ProjectField, SelectField, TextArea, TextField } from "~/ui";

export type Source = Schema<"ImportSourceView">;
type SourceSpec = Schema<"ImportSourceSpec">;
type SourceKind = Schema<"SourceKind">;

export const SOURCE_PATH = "/api/v1/import-sources/{import-source}";

export const KIND_LABELS: Record<SourceKind, string> = {
  vsphere: "vSphere",
  libvirt: "libvirt",
  proxmox: "Proxmox VE",
};

const KINDS = Object.entries(KIND_LABELS).map(([value, label]) => ({ value, label }));

/** Drops the settings of other kinds, whose fields are hidden. */
function forKind(spec: SourceSpec): SourceSpec {
  const { fingerprint, ca_certificates, known_hosts, compress, libvirt_uri, ...common } = spec;
  if (spec.kind === "libvirt") return { ...common, known_hosts, compress, libvirt_uri };
  if (spec.kind === "proxmox") return { ...common, known_hosts, compress };
  return { ...common, fingerprint, ca_certificates };
}

function HttpsFields({ spec }: { spec: Binding<SourceSpec> }) {
  return (
    <>
      <TextField
        label="Certificate fingerprint"
        hint="SHA-256, in hexadecimal"
        {...spec.text("fingerprint")}
      />
      <TextArea
        label="CA certificates"
        hint="PEM; used if there is no fingerprint. Empty trusts the system's."
        {...spec.text("ca_certificates")}
      />
    </>
  );
}

function SshFields({ spec }: { spec: Binding<SourceSpec> }) {
  return (
    <>
      <TextArea
        label="SSH host keys"
        required
        hint="As ssh-keyscan prints them"
        {...spec.text("known_hosts")}
      />
      {spec.value.kind === "libvirt" && (
        <TextField label="libvirt URI" placeholder="qemu:///system" {...spec.text("libvirt_uri")} />
      )}
      <CheckboxField
        label="Compress the disks"
        hint="Helps below about 100 Mbit/s"
        {...spec.field<boolean>("compress", false)}
      />
    </>
  );
}

/** Edits `old`, or adds a source. */
export function SourceDialog({ old, onClose }: { old?: Source; onClose: () => void }) {
  const draft = useDraft<SourceSpec>(old, {});
  const spec = new Binding(draft.body.spec, "/spec", draft.setSpec);
  const kind = spec.field<string>("kind", "vsphere");
  const project = spec.field<string>("project", "default");
  const isVsphere = kind.value === "vsphere";
  function save() {
    const body = { ...draft.body, spec: forKind(spec.value) };
    if (!old) return unwrap(api.POST("/api/v1/import-sources", { body }));
    const params = { path: { "import-source": old.id } };
    return unwrap(api.PUT(SOURCE_PATH, { params, headers: ifUnchanged(old), body }));
  }
  return (
    <FormDialog
      title={old ? `Edit import source ${old.name}` : "Add import source"}
      submitLabel="Save"
      needs={["reveal", "secrets", project.value]}
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...draft.nameField} />
      <SelectField<string> label="Kind" options={KINDS} {...kind} />
      <TextField label="Address" required hint="HOST or HOST:PORT" {...spec.text("address")} />
      <SiteField
        placeholder="default"
        hint="Its hosts connect to the source and receive the VMs"
        {...spec.text("site")}
      />
      <TextField label="User" placeholder="root" {...spec.text("user")} />
      <ProjectField label="Project of the secret" {...project} />
      <TextField
        label="Secret"
        required
        hint={`The name of a secret with the user's ${isVsphere ? "password" : "SSH private key"}`}
        {...spec.text("secret")}
      />
      {isVsphere ? <HttpsFields spec={spec} /> : <SshFields spec={spec} />}
    </FormDialog>
  );
}
