// The actions on a host, shared by the list and the host's page.

import { type ComponentType, type ReactNode, useState } from "react";
import { api, type Schema, unwrap, useAction } from "~/api";
import { MoveHostDialog } from "~/pages/sites/MoveHostDialog";
import { siteOfHost } from "~/pages/sites/sites";
import type { MenuItem } from "~/ui";
import { AssignDialog } from "./AssignDialog";
import { CredentialsDialog } from "./cloud";
import {
  ConfirmDownDialog,
  CordonDialog,
  DrainDialog,
  type HostDialogProps,
  RemoveDialog,
  RenameDialog,
} from "./dialogs";
import { JoinDialog } from "./JoinButton";
import { BmcDialog, FenceDialog, PowerDialog, RemoveBmcDialog } from "./power";
import { RevokeDialog } from "./RevokeDialog";
import { TaintsDialog } from "./taints";

/** Returns a host's actions, most common first, and the open dialog, which the page must render. */
export function useHostActions() {
  const [dialog, setDialog] = useState<ReactNode>();
  const uncordon = useAction((host: string) =>
    unwrap(api.POST("/api/v1/hosts/{host}/uncordon", { params: { path: { host } } })),
  );
  const cancel = useAction((operation: string) =>
    unwrap(api.POST("/api/v1/operations/{operation}/cancel", { params: { path: { operation } } })),
  );
  function items(host: Schema<"HostView">): MenuItem[] {
    const open = (Content: ComponentType<HostDialogProps>) => () =>
      setDialog(<Content host={host} onClose={() => setDialog(null)} />);
    const needs = ["write", "hosts"] as const;
    const operate = ["write", "hosts", undefined, siteOfHost(host)] as const;
    const connected = host.connectivity === "connected";
    const { drain } = host;
    const lacksBmc = !host.bmc && "The host has no BMC";
    return [
      host.spec.cordon == null
        ? { label: "Cordon", needs: operate, onSelect: open(CordonDialog) }
        : {
            label: "Uncordon",
            needs: operate,
            onSelect: () => uncordon.mutate(host.id),
            disabledReason: drain && "Cancel the drain first",
          },
      drain
        ? { label: "Cancel drain", needs, onSelect: () => cancel.mutate(drain) }
        : {
            label: "Drain",
            needs: operate,
            onSelect: open(DrainDialog),
            disabledReason: host.cloud && "VMs cannot migrate from a cloud host",
          },
      {
        label: "Edit labels and projects",
        needs: ["write", "sites"],
        onSelect: open(AssignDialog),
      },
      { label: "Edit taints", needs, onSelect: open(TaintsDialog) },
      {
        label: "Move to another site",
        needs: ["write", "sites"],
        onSelect: open(MoveHostDialog),
        disabledReason: host.cloud && "A cloud host has no site",
      },
      { label: "Rename", needs, onSelect: open(RenameDialog) },
      {
        label: "Set cloud credentials",
        needs,
        onSelect: open(CredentialsDialog),
        // A host that has not reported its hypervisor yet may be a cloud host.
        disabledReason:
          !host.cloud && !host.credentials && host.hypervisor && "It is not a cloud host",
      },
      {
        label: "Set BMC",
        needs,
        onSelect: open(BmcDialog),
        disabledReason: host.cloud && "It is a cloud host",
      },
      ...(host.bmc ? [{ label: "Forget BMC", needs, onSelect: open(RemoveBmcDialog) }] : []),
      { label: "Power", needs, onSelect: open(PowerDialog), disabledReason: lacksBmc },
      {
        label: "Fence",
        needs,
        danger: true,
        onSelect: open(FenceDialog),
        disabledReason: lacksBmc,
      },
      {
        label: "Confirm down",
        needs: operate,
        danger: true,
        onSelect: open(ConfirmDownDialog),
        disabledReason: host.cloud
          ? "The instances of a cloud host run without its agent"
          : connected && "The host is connected",
      },
      {
        label: host.revoked_at ? "Show exposed resources" : "Revoke",
        needs: ["delete", "hosts"],
        danger: !host.revoked_at,
        onSelect: open(RevokeDialog),
      },
      {
        label: "Replace",
        needs,
        danger: true,
        onSelect: open((props) => <JoinDialog kind="host" {...props} />),
        disabledReason: host.cloud
          ? "It is a cloud host"
          : connected && !host.revoked_at && "The host is connected",
      },
      {
        label: "Remove",
        needs: ["delete", "hosts"],
        danger: true,
        onSelect: open(RemoveDialog),
        disabledReason:
          connected &&
          host.vms > 0 &&
          (host.cloud ? "Delete its VMs first" : "Drain the host first"),
      },
    ];
  }
  return { items, dialog };
}
