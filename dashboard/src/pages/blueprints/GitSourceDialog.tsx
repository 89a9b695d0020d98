// The form that adds or edits a Git source.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { useDraft } from "~/pages/alerts/draft";
import { Binding } from "~/pages/vm-form/binding";
import { CheckboxField, FormDialog, NumberField, ProjectField, TextArea, TextField } from "~/ui";

/** Matches an armoured OpenPGP key, or one line. */
const KEY = /-----BEGIN[\s\S]*?-----END[^\n]*|\S[^\n]*/g;

/** Edits `old`, or adds a source. */
export function GitSourceDialog({
  old,
  onClose,
}: {
  old?: Schema<"GitSourceView">;
  onClose: () => void;
}) {
  const draft = useDraft<Schema<"GitSourceSpec">>(old, {});
  const [signers, setSigners] = useState(old?.spec.signers?.join("\n") ?? "");
  const spec = new Binding(draft.body.spec, "/spec", draft.setSpec);
  const body = { ...draft.body, spec: { ...draft.body.spec, signers: signers.match(KEY) ?? [] } };
  const save = () =>
    old
      ? unwrap(
          api.PUT("/api/v1/git-sources/{git-source}", {
            params: { path: { "git-source": old.id } },
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/git-sources", { body }));
  return (
    <FormDialog
      title={old ? `Edit Git source ${old.name}` : "Add Git source"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...draft.nameField} />
      <TextField label="URL" required hint="HTTPS or SSH" {...spec.text("url")} />
      <TextField label="Branch" placeholder="main" {...spec.text("branch")} />
      <TextField label="Directory" placeholder="The whole repository" {...spec.text("path")} />
      <ProjectField {...spec.field<string>("project", "default")} />
      <TextField
        label="Acts as user"
        placeholder="You"
        hint="Whoever can push gets this user's permissions"
        {...spec.text("user")}
      />
      <TextField
        label="Secret"
        hint="With an SSH private key, or USER:TOKEN for HTTPS"
        {...spec.text("secret")}
      />
      <TextArea
        label="SSH host keys"
        hint="As ssh-keyscan prints them"
        {...spec.text("known_hosts")}
      />
      <TextArea
        label="CA certificates"
        hint="PEM; empty trusts the system's"
        {...spec.text("ca_certificates")}
      />
      <TextArea
        label="Signers"
        name="/spec/signers"
        hint="SSH or OpenPGP public keys, of which one must have signed each commit"
        value={signers}
        onChange={setSigners}
      />
      <NumberField
        label="Interval (seconds)"
        placeholder="60"
        min={1}
        {...spec.number("interval_s")}
      />
      <CheckboxField label="Paused" {...spec.field<boolean>("paused", false)} />
    </FormDialog>
  );
}
