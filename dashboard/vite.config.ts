// Bundler settings, and a development server that forwards API requests to a member.

import { fileURLToPath } from "node:url";
import react from "@vitejs/plugin-react";
import { defineConfig } from "vite";
import { licences } from "./licences.ts";

const member = new URL(process.env.NOVACRON_MEMBER ?? "https://localhost:7411").origin;

export default defineConfig(({ mode }) => ({
  // `--mode site` builds the page that agents serve, into site/dist.
  root: mode === "site" ? fileURLToPath(new URL("site", import.meta.url)) : undefined,
  plugins: [react(), licences()],
  resolve: { alias: { "~": fileURLToPath(new URL("src", import.meta.url)) } },
  build: {
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    rolldownOptions: {
      // Without this, importing `~/ui` would put every component into the entry bundle.
      treeshake: { moduleSideEffects: (id) => !/\/src\/(ui|api)\/.*\.tsx?$/.test(id) },
    },
  },
  server: {
    proxy: {
      "/api/": {
        target: member,
        secure: false,
        ws: true,
        changeOrigin: true,
        headers: { origin: member },
      },
    },
  },
}));
