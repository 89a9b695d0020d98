// Playwright's global setup.

import { FLEET_DIR, FLEET_NAME } from "./fleet";
import { labScript, repositoryPath, runAsRoot } from "./process";

/** Starts the fleet, unless NOVACRON_FLEET names a running one. Returns the teardown function. */
export default async function setup() {
  if (process.env.NOVACRON_FLEET) return undefined;
  const programs = repositoryPath(process.env.NOVACRON_BIN_DIR ?? "target/debug");
  await labScript("up.sh", FLEET_NAME, programs);
  return async () => {
    const logs = repositoryPath("target/browser-fleet.log");
    try {
      await runAsRoot(["sh", "-c", 'tail -n +1 "$0"/*/*.log >"$1"', FLEET_DIR, logs]);
    } finally {
      await runAsRoot([`${programs}/novacron-lab`, "down", FLEET_NAME]);
    }
  };
}
