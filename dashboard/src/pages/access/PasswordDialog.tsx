// Sets a password.

import { useState } from "react";
import { api, type Schema, unwrap, useSession } from "~/api";
import { FormDialog, TextField, toast } from "~/ui";

/** Asks for the current password too, if users change their own. */
export function PasswordDialog({
  user,
  onClose,
}: {
  user: Schema<"UserView">;
  onClose: () => void;
}) {
  const own = useSession().user.id === user.id;
  const [current, setCurrent] = useState("");
  const [password, setPassword] = useState("");
  const [repeated, setRepeated] = useState("");
  const [mismatch, setMismatch] = useState(false);
  async function submit() {
    setMismatch(password !== repeated);
    if (password !== repeated) return;
    const body = { password, current_password: current || undefined };
    await unwrap(
      api.PUT("/api/v1/users/{user}/password", { params: { path: { user: user.id } }, body }),
    );
    toast("Password set");
    onClose();
  }
  const field = { type: "password", autoComplete: "new-password", required: true };
  return (
    <FormDialog
      keepOpen
      title={`Set the password of ${user.name}`}
      submitLabel="Set password"
      onSubmit={submit}
      onClose={onClose}
    >
      <p>This ends {own ? "your other" : "the user's"} logins. API tokens stay valid.</p>
      {own && user.has_password && (
        <TextField
          {...field}
          label="Current password"
          name="/current_password"
          autoComplete="current-password"
          value={current}
          onChange={setCurrent}
        />
      )}
      <TextField
        {...field}
        label="New password"
        name="/password"
        hint="12 to 256 characters"
        value={password}
        onChange={setPassword}
      />
      <TextField
        {...field}
        label="Repeat new password"
        error={mismatch ? "The passwords differ" : undefined}
        value={repeated}
        onChange={setRepeated}
      />
    </FormDialog>
  );
}
