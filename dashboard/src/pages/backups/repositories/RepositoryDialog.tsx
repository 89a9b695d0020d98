// The form that creates or edits a backup repository.

import { api, type Schema, unwrap } from "~/api";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { ListField } from "~/pages/metrics/fields";
import { CheckboxField, FormDialog, NumberField, SelectField, TextArea, TextField } from "~/ui";

export type Repository = Schema<"RepositoryView">;
type Location = Schema<"RepositoryLocation">;

export const PERIODS = ["last", "daily", "weekly", "monthly", "yearly"] as const;
const KEEP_ALL = { last: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0 };
const DIRECTORY: Location = { kind: "directory", path: "/var/backups/novacron" };

function LocationFields({
  value,
  onChange,
}: {
  value: Location;
  onChange: (to: Location) => void;
}) {
  if (value.kind === "directory")
    return (
      <TextField
        label="Path"
        name="/spec/location/path"
        hint="The same directory on all members, such as an NFS mount"
        required
        value={value.path}
        onChange={(path) => onChange({ ...value, path })}
      />
    );
  const bind = (key: "region" | "ca" | "site") => ({
    name: `/spec/location/${key}`,
    value: value[key] ?? "",
    onChange: (text: string) => onChange({ ...value, [key]: text || null }),
  });
  return (
    <>
      <TextField
        label="URL"
        name="/spec/location"
        placeholder="https://s3.example.com/bucket/prefix"
        required
        value={value.url}
        onChange={(url) => onChange({ ...value, url })}
      />
      <TextField label="Region" placeholder="us-east-1" {...bind("region")} />
      <TextArea label="CA certificates" hint="Optional, in PEM format" {...bind("ca")} />
      <TextField label="Site" hint="Optional: the site that the server is in" {...bind("site")} />
      <NumberField
        label="Object Lock (days)"
        name="/spec/location/lock_days"
        hint="Nobody can delete a backup or shorten its lock during this time"
        min={0}
        value={value.lock_days || Number.NaN}
        onChange={(days) => onChange({ ...value, lock_days: days || 0 })}
      />
    </>
  );
}

/** Creates a repository, or edits `old`. */
export function RepositoryDialog({ old, onClose }: { old?: Repository; onClose: () => void }) {
  const { body, nameField, bind, setSpec } = useDraft(old, { location: DIRECTORY });
  const { spec } = body;
  const retention = { ...KEEP_ALL, ...spec.retention };
  const optional = (key: "host" | "control_plane_key") => ({
    name: `/spec/${key}`,
    value: spec[key] ?? "",
    onChange: (text: string) => setSpec({ ...spec, [key]: text || null }),
  });
  const secret = (key: keyof Schema<"RepositorySecrets">) => ({
    name: `/spec/secrets/${key}`,
    type: "password",
    autoComplete: "new-password",
    placeholder: old && "Unchanged",
    value: spec.secrets?.[key] ?? "",
    onChange: (text: string) => bind("secrets").onChange({ ...spec.secrets, [key]: text || null }),
  });
  const save = () =>
    old
      ? unwrap(
          api.PUT("/api/v1/repositories/{repository}", {
            params: { path: { repository: old.id }, header: ifUnchanged(old) },
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/repositories", { body }));
  return (
    <FormDialog
      title={old ? `Edit repository ${old.name}` : "Create repository"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <SelectField
        label="Type"
        options={[
          { value: "directory", label: "Directory" },
          { value: "s3", label: "S3" },
        ]}
        value={spec.location.kind}
        onChange={(kind) =>
          bind("location").onChange(kind === "s3" ? { kind, url: "" } : DIRECTORY)
        }
      />
      <LocationFields {...bind("location")} />
      {spec.location.kind === "s3" && (
        <>
          <TextField label="Access key ID" required={!old} {...secret("access_key_id")} />
          <TextField label="Secret access key" required={!old} {...secret("secret_access_key")} />
        </>
      )}
      {!old?.ready && (
        <TextField label="Key" hint="Only to add an existing repository" {...secret("key")} />
      )}
      <CheckboxField label="Use by default" {...bind("default")} value={spec.default ?? false} />
      <ListField label="Projects" hint="Separated by commas; empty for all" {...bind("projects")} />
      {PERIODS.map((period) => (
        <NumberField
          key={period}
          label={`Keep ${period}`}
          name={`/spec/retention/${period}`}
          hint={period === "last" ? "Backups per VM. Without any count, all are kept." : undefined}
          min={0}
          value={retention[period] || Number.NaN}
          onChange={(count) => bind("retention").onChange({ ...retention, [period]: count || 0 })}
        />
      ))}
      <NumberField
        label="Minimum age (hours)"
        name="/spec/min_age_hours"
        placeholder="24"
        hint="Younger backups are not pruned, and displace no older ones"
        min={0}
        value={spec.min_age_hours ?? Number.NaN}
        onChange={(age) => setSpec({ ...spec, min_age_hours: Number.isNaN(age) ? null : age })}
      />
      <CheckboxField
        label="Direct access: hosts need no member, but can delete backups"
        {...bind("direct")}
        value={spec.direct ?? false}
      />
      <NumberField
        label="Verify every (days)"
        name="/spec/verify_days"
        placeholder="7"
        hint="Reads all data; 0 for never"
        min={0}
        value={spec.verify_days ?? Number.NaN}
        onChange={(days) => setSpec({ ...spec, verify_days: Number.isNaN(days) ? null : days })}
      />
      <TextField
        label="Maintenance host"
        hint="Only if the members cannot reach the repository"
        {...optional("host")}
      />
      <TextField
        label="Key for control-plane backups"
        hint="Optional: an age public key"
        {...optional("control_plane_key")}
      />
    </FormDialog>
  );
}
