// Login with a local or LDAP password and TOTP, through an OIDC provider, or with a one-time link.

import { useMutation } from "@tanstack/react-query";
import { useEffect, useRef, useState } from "react";
import { useLocation, useNavigate } from "react-router";
import {
  ApiError,
  api,
  loggedIn,
  rememberLogin,
  returnPath,
  type Schema,
  unwrap,
  useApi,
} from "~/api";
import { Button, ErrorNotice, Form, Logo, Notice, SelectField, Spinner, TextField } from "~/ui";
import { CodeField } from "./CodeField";
import "./login.css";

type OnLogin = (tokens: Schema<"TokenPair">) => void;

// Anyone can write a link with an `error` parameter, so its text is never shown.
const OIDC_ERRORS = new Map([
  ["not-ready", "The provider is unavailable. Passwords still work."],
  ["not-found", "The cluster has no provider that supports browser logins."],
  ["too-many-requests", "There were too many attempts. Try again in a minute."],
]);

const ACCOUNTS = [
  { value: "ldap", label: "Directory (LDAP)" },
  { value: "local", label: "Local user" },
];

function PasswordForm({ hasLdap, onLogin }: { hasLdap: boolean; onLogin: OnLogin }) {
  const [account, setAccount] = useState("ldap");
  const isLdap = hasLdap && account === "ldap";
  const [user, setUser] = useState("");
  const [password, setPassword] = useState("");
  const [totp, setTotp] = useState<string>();
  async function submit() {
    // With this value, failed logins from other browsers do not throttle this one.
    const deviceKey = `novacron.device.${isLdap ? "ldap:" : ""}${user}`;
    const body = { user, password, totp, cookie: true, device: localStorage.getItem(deviceKey) };
    try {
      const tokens = await unwrap(
        api.POST(isLdap ? "/api/v1/auth/ldap/login" : "/api/v1/auth/login", { body }),
      );
      if (tokens.device) localStorage.setItem(deviceKey, tokens.device);
      onLogin(tokens);
    } catch (error) {
      const needsCode = error instanceof ApiError && error.code === "totp-required";
      if (!needsCode || totp !== undefined) throw error;
      setTotp("");
    }
  }
  function changeUser(name: string) {
    setUser(name.trim());
    setTotp(undefined);
  }
  return (
    <Form submitLabel="Log in" onSubmit={submit}>
      <TextField
        label="User name"
        name="/user"
        autoComplete="username"
        autoFocus
        required
        value={user}
        onChange={changeUser}
      />
      <TextField
        label="Password"
        name="/password"
        type="password"
        autoComplete="current-password"
        required
        value={password}
        onChange={setPassword}
      />
      {hasLdap && (
        <SelectField label="Account" options={ACCOUNTS} value={account} onChange={setAccount} />
      )}
      {totp !== undefined && <CodeField name="/totp" autoFocus value={totp} onChange={setTotp} />}
    </Form>
  );
}

/** Redeems the code in the URL's fragment. It waits for `confirm` if it would replace a login. */
function useLoginLink(onLogin: OnLogin) {
  const { hash, search } = useLocation();
  const navigate = useNavigate();
  const handled = useRef<string>(undefined);
  const [waiting, setWaiting] = useState<string>();
  const { mutate, error, isPending } = useMutation({
    mutationFn: (code: string) => unwrap(api.POST("/api/v1/auth/codes/redeem", { body: { code } })),
    onSuccess: onLogin,
    onError: () => setWaiting(undefined),
  });
  useEffect(() => {
    const code = new URLSearchParams(hash.slice(1)).get("code");
    if (!code || code === handled.current) return;
    handled.current = code;
    void navigate({ search }, { replace: true });
    if (loggedIn.get()) setWaiting(code);
    else mutate(code);
  }, [hash, search, navigate, mutate]);
  return { error, isPending, confirm: waiting ? () => mutate(waiting) : undefined };
}

/** The only page that needs no login. It leads to the path in the `next` parameter. */
export default function LoginPage() {
  const params = new URLSearchParams(useLocation().search);
  const next = returnPath(params.get("next"));
  const oidcError = params.get("error");
  const navigate = useNavigate();
  const methods = useApi("/api/v1/auth/methods").data;
  const leave = () => void navigate(next, { replace: true });
  const onLogin: OnLogin = (tokens) => {
    rememberLogin(tokens.expires_in_s);
    leave();
  };
  const link = useLoginLink(onLogin);
  useEffect(() => {
    document.title = "Log in · NovaCron";
  }, []);
  function startOidc() {
    rememberLogin();
    location.assign(`/api/v1/auth/oidc/start?${new URLSearchParams({ return_to: next })}`);
  }
  return (
    <main className="login">
      <Logo />
      <div className="login-panel stack">
        <h1>Log in</h1>
        {oidcError && (
          <Notice tone="danger" title="Single sign-on failed">
            {OIDC_ERRORS.get(oidcError) ??
              "Try again, or ask an administrator to check the audit log."}
          </Notice>
        )}
        {link.error instanceof ApiError && link.error.status === 401 ? (
          <Notice tone="danger" title="This link no longer works">
            Its code was already used or has expired.
          </Notice>
        ) : (
          <ErrorNotice error={link.error} />
        )}
        {link.isPending ? (
          <Spinner />
        ) : link.confirm ? (
          <Form submitLabel="Replace login" onSubmit={link.confirm} onCancel={leave}>
            <p>
              This browser already has a login. The link logs you in as the user who created it, so
              continue only if that was you.
            </p>
          </Form>
        ) : (
          <>
            {methods?.password !== false && (
              <PasswordForm hasLdap={methods?.ldap ?? false} onLogin={onLogin} />
            )}
            {methods?.oidc && <Button onClick={startOidc}>Use single sign-on</Button>}
          </>
        )}
      </div>
      <p className="muted small">
        No password? Run <code>novacron dashboard</code> for a one-time link.
      </p>
    </main>
  );
}
