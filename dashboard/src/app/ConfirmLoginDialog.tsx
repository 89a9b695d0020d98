// Asks for the password again before a request that issues a credential.

import { useState } from "react";
import { api, unwrap } from "~/api";
import { FormDialog, TextField } from "~/ui";

/** Calls `onDone` with whether the login is now confirmed. */
export function ConfirmLoginDialog({ onDone }: { onDone: (isConfirmed: boolean) => void }) {
  const [password, setPassword] = useState("");
  async function submit() {
    await unwrap(api.POST("/api/v1/auth/confirm", { body: { password } }));
    onDone(true);
  }
  return (
    <FormDialog
      keepOpen
      title="Confirm your identity"
      submitLabel="Continue"
      onSubmit={submit}
      onClose={() => onDone(false)}
    >
      <p>This action grants lasting access. You will not be asked again for 15 minutes.</p>
      <TextField
        label="Your password"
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
