// Locks a host out, and lists the resources exposed to it.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { plural } from "~/lib/format";
import { Button, ConfirmDialog, Dialog, EmptyState, Table } from "~/ui";
import type { HostDialogProps } from "./dialogs";

/** Revokes a host. For one that is revoked already, the request only returns the list. */
export function RevokeDialog({ host, onClose }: HostDialogProps) {
  const [revoked, setRevoked] = useState<Schema<"HostRevocation">>();
  const revoke = async () =>
    setRevoked(
      await unwrap(
        api.POST("/api/v1/hosts/{host}/revoke", { params: { path: { host: host.id } } }),
      ),
    );
  if (!revoked) {
    return (
      <ConfirmDialog
        title={`Revoke ${host.name}`}
        confirmLabel="Revoke"
        typed={host.revoked_at ? undefined : host.name}
        keepOpen
        onConfirm={revoke}
        onClose={onClose}
      >
        <p>
          The host is locked out at once, and needs a new join token to return. Its
          high-availability VMs fail over. The exposed resources are then listed.
        </p>
      </ConfirmDialog>
    );
  }
  return (
    <Dialog
      title={`${host.name} is revoked`}
      wide
      onClose={onClose}
      footer={<Button onClick={onClose}>Done</Button>}
    >
      <Table
        label="Exposed resources"
        rows={revoked.exposed}
        rowKey={(it) => `${it.kind}/${it.project}/${it.name}`}
        empty={<EmptyState title="No exposed resources are visible to you" />}
        columns={[
          { header: "Kind", width: 120, cell: (it) => it.kind },
          {
            header: "Name",
            width: 180,
            cell: (it) => (it.project ? `${it.project}/${it.name}` : it.name),
          },
          {
            header: "If the host was stolen",
            cell: (it) => <span title={it.advice}>{it.advice}</span>,
          },
        ]}
      />
      {revoked.omitted > 0 && <p>You may not read {plural(revoked.omitted, "further object")}.</p>}
    </Dialog>
  );
}
