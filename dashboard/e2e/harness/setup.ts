// Playwright's global setup.

import { FLEET_NAME, Fleet } from "./fleet";
import { BIN_DIR, labScript } from "./process";

/** Starts the fleet, unless NOVACRON_FLEET names a running one. Returns the teardown function. */
export default async function setup() {
  if (process.env.NOVACRON_FLEET) return undefined;
  await labScript("up.sh", FLEET_NAME, BIN_DIR);
  return () => new Fleet().takeDown();
}
