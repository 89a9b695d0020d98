// Starts the dashboard.

import "./styles/index.css";

import { QueryClientProvider } from "@tanstack/react-query";
import { StrictMode, Suspense } from "react";
import { createRoot } from "react-dom/client";
import { BrowserRouter, useRoutes } from "react-router";
import { followLogin, queryClient } from "./api";
import { ErrorBoundary } from "./app/errors";
import { routes } from "./app/routes";
import { loadFontWhenIdle, preloadFirstPage } from "./app/startup";
import { Toasts } from "./app/Toasts";
import { followTheme } from "./lib/theme";
import { Spinner } from "./ui";

const Pages = () => useRoutes(routes);

followTheme();
followLogin();
preloadFirstPage();
loadFontWhenIdle();

createRoot(document.getElementById("root") as HTMLElement).render(
  <StrictMode>
    <QueryClientProvider client={queryClient}>
      {/* Inputs keep their values in the URL, so it must update synchronously. */}
      <BrowserRouter useTransitions={false}>
        <ErrorBoundary>
          <Suspense fallback={<Spinner />}>
            <Pages />
          </Suspense>
        </ErrorBoundary>
        <Toasts />
      </BrowserRouter>
    </QueryClientProvider>
  </StrictMode>,
);
