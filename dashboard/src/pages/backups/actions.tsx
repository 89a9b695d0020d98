// The menu of a backup.

import { ANY_SITE, api, errorText, unwrap, waitForOperation } from "~/api";
import { offerUndo } from "~/pages/trash/restore";
import { type MenuItem, type MenuItems, toast } from "~/ui";
import { useDialog } from "../access/shared";
import { type Backup, backupParams } from "./backup";
import {
  BootTestDialog,
  RestoreAsNewDialog,
  RestoreInPlaceDialog,
  RestoreVolumeDialog,
} from "./RestoreDialogs";

const showError = (error: unknown) => toast(errorText(error), "danger");

/** Returns a function for a backup's menu items, and the dialog that they open. */
export function useBackupActions(onRemoved?: () => void) {
  const { dialog, open, close, removal } = useDialog();
  function actions(backup: Backup): MenuItems {
    const { name, project, operation, state } = backup;
    const params = backupParams(backup);
    if (operation) {
      const target = { params: { path: { operation }, query: { project } } };
      return [
        removal({
          verb: "Stop",
          kind: "backup",
          name,
          needs: ["write", "operations", project],
          consequence: "The next backup can reuse the data that this one has stored.",
          run: () =>
            unwrap(api.POST("/api/v1/operations/{operation}/cancel", target)).then(onRemoved),
        }),
      ];
    }
    const verb = backup.protected ? "unprotect" : "protect";
    const toggle = () => unwrap(api.POST(`/api/v1/backups/{backup}/${verb}`, { params }));
    async function remove() {
      const accepted = await unwrap(api.DELETE("/api/v1/backups/{backup}", { params }));
      waitForOperation(accepted.operation).catch(showError);
      void offerUndo(backup);
      onRemoved?.();
    }
    const hasData = ["complete", "damaged"].includes(state);
    const isVm = hasData && !backup.is_volume;
    const restore = (label: string, Dialog: typeof BootTestDialog, site?: string): MenuItem => ({
      label,
      needs: ["connect", "backups", project, site],
      onSelect: () => open(<Dialog backup={backup} onClose={close} />),
    });
    return [
      isVm && restore("Restore as a new VM", RestoreAsNewDialog),
      hasData && !isVm && restore("Restore as a new volume", RestoreVolumeDialog),
      isVm && backup.vm_exists && restore("Restore in place", RestoreInPlaceDialog, ANY_SITE),
      isVm && restore("Test boot", BootTestDialog),
      hasData && {
        label: backup.protected ? "Unprotect" : "Protect",
        needs: [backup.protected ? "delete" : "write", "backups", project],
        onSelect: () => void toggle().catch(showError),
      },
      {
        ...removal({
          kind: "backup",
          name,
          typed: state !== "failed",
          needs: ["delete", "backups", project],
          consequence:
            "The backup can be brought back only while it is in the trash. Other backups are not affected.",
          run: remove,
        }),
        disabledReason: backup.protected ? "The backup is protected" : undefined,
      },
    ];
  }
  return { actions, dialog };
}
