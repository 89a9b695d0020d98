// Dialogs that enable and disable the user's own second factor.

import { useState } from "react";
import { renderSVG } from "uqr";
import { api, type Schema, unwrap, useSession } from "~/api";
import { Command, FormDialog, TextField } from "~/ui";
import { CodeField } from "../login/CodeField";

/** Shows a new seed, and enables it once the user enters a matching code. */
export function EnableTotpDialog({
  seed,
  onClose,
}: {
  seed: Schema<"TotpEnrolment">;
  onClose: () => void;
}) {
  const params = { path: { user: useSession().user.id } };
  const [code, setCode] = useState("");
  return (
    <FormDialog
      title="Enable TOTP"
      submitLabel="Enable"
      onSubmit={() => unwrap(api.PUT("/api/v1/users/{user}/totp", { params, body: { code } }))}
      onClose={onClose}
    >
      <p>Scan the QR code with an authenticator app, or enter the seed below it.</p>
      <img
        alt="QR code of the seed"
        width={200}
        height={200}
        src={`data:image/svg+xml,${encodeURIComponent(renderSVG(seed.uri, { border: 4 }))}`}
      />
      <Command text={seed.secret} label="Copy seed" />
      <CodeField name="/code" value={code} onChange={setCode} />
    </FormDialog>
  );
}

/** Removes the seed after asking for the password. */
export function DisableTotpDialog({ onClose }: { onClose: () => void }) {
  const params = { path: { user: useSession().user.id } };
  const [password, setPassword] = useState("");
  return (
    <FormDialog
      danger
      title="Disable TOTP"
      submitLabel="Disable"
      onSubmit={() =>
        unwrap(api.POST("/api/v1/users/{user}/totp/disable", { params, body: { password } }))
      }
      onClose={onClose}
    >
      <p>Your password alone will be enough to log in.</p>
      <TextField
        label="Password"
        name="/password"
        type="password"
        autoComplete="current-password"
        required
        value={password}
        onChange={setPassword}
      />
    </FormDialog>
  );
}
