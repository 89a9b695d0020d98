// Starts the site page, which an agent serves to people on site.

import "~/styles/index.css";
import "~/pages/login/login.css";

import { QueryClientProvider } from "@tanstack/react-query";
import { StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";
import { MemoryRouter } from "react-router";
import { queryClient } from "~/api";
import { Toasts } from "~/app/Toasts";
import { followTheme } from "~/lib/theme";
import { Form, Logo, Notice, TextField } from "~/ui";
import { session, signIn } from "./agent";
import { SitePage } from "./SitePage";

function SignIn({ notice }: { notice?: string }) {
  const [text, setText] = useState("");
  return (
    <main className="login">
      <Logo />
      <div className="login-panel stack">
        <h1>Work on this site</h1>
        {notice && <Notice tone="warn" title={notice} />}
        <Form submitLabel="Sign in" onSubmit={() => signIn(text)}>
          <TextField
            label="Site credential"
            hint="Eight groups of four characters, from your administrator."
            type="password"
            required
            value={text}
            onChange={setText}
          />
        </Form>
      </div>
    </main>
  );
}

function App() {
  const { secret, notice } = session.useValue();
  return secret ? <SitePage /> : <SignIn notice={notice} />;
}

followTheme();

createRoot(document.getElementById("root") as HTMLElement).render(
  <StrictMode>
    <QueryClientProvider client={queryClient}>
      <MemoryRouter>
        <App />
        <Toasts />
      </MemoryRouter>
    </QueryClientProvider>
  </StrictMode>,
);
