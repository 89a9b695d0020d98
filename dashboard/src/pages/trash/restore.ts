// Restores trash entries, and offers to undo a deletion.

import { api, errorText, type Schema, unwrap } from "~/api";
import { toast } from "~/ui";

export type Entry = Schema<"TrashEntryView">;
type EntryKey = Pick<Entry, "id" | "project">;

/** The parameters that select an entry. */
export const entryParams = ({ id, project }: EntryKey) => ({
  path: { entry: id },
  query: { project },
});

/** Requests the restore of an entry, and shows its warnings. */
export async function restoreEntry(entry: EntryKey, body: Schema<"RestoreTrashEntry">) {
  const params = entryParams(entry);
  const { warnings } = await unwrap(api.POST("/api/v1/trash/{entry}/restore", { params, body }));
  for (const warning of warnings) toast(warning, "warn");
}

/** Shows a notification with an Undo button, if a deletion has left the entry `id`. */
export async function offerUndo({ id, project, name }: EntryKey & { name: string }, start = false) {
  const listed = await unwrap(
    api.GET("/api/v1/trash", { params: { query: { project, name_prefix: name } } }),
  ).catch(() => undefined);
  if (!listed?.items.some((it) => it.id === id)) return;
  toast(`Moved ${name} to the trash`, "ok", () =>
    restoreEntry({ id, project }, { start }).catch((error) => toast(errorText(error), "danger")),
  );
}
