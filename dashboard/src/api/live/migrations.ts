// A migration's last phase ends without an event, so responses that show it must be polled.

import type { Schema } from "../types";

/** The fields through which a VM, a paged list of VMs or the overview holds migrations. */
interface MigrationHolder {
  migration?: Schema<"MigrationView"> | null;
  migrations?: unknown;
  items?: unknown;
  pages?: unknown;
}

/** Whether a query's data contains a migration that is past its transfer phase. */
export function hasEndingMigration(data: unknown): boolean {
  if (!data) return false;
  if (Array.isArray(data)) return data.some(hasEndingMigration);
  const { migration, migrations, items, pages } = data as MigrationHolder;
  if (migration?.phase) return migration.phase !== "transferring";
  return hasEndingMigration(migrations ?? items ?? pages);
}
