// The bar of actions for the selected VMs.

import { X } from "lucide-react";
import { type ReactNode, useState } from "react";
import { ANY_SITE, type Permission, type Schema } from "~/api";
import { formatNumber } from "~/lib/format";
import { Button, Menu } from "~/ui";
import { BulkDialog } from "./BulkDialog";
import { BULK_ACTIONS, type BulkAction } from "./bulk";

type Vm = Schema<"VmView">;

const BUTTON_COUNT = 3;

/** Offers the bulk actions for `vms`. The children follow the count. */
export function BulkActions({
  vms,
  onClear,
  children,
}: {
  vms: Vm[];
  onClear: () => void;
  children: ReactNode;
}) {
  // The dialog keeps the VMs that it opened with, so live updates cannot change what is confirmed.
  const [open, setOpen] = useState<{ action: BulkAction; vms: Vm[] }>();
  const projects = [...new Set(vms.map((vm) => vm.project))];
  const sites = [...new Set(vms.map((vm) => vm.site))];
  const site = sites.length === 1 ? sites[0] : ANY_SITE;
  // A role in a site cannot change labels.
  const needs = ({ verb, label }: BulkAction): Permission =>
    label === "Label" ? [verb, "vms", projects[0]] : [verb, "vms", projects[0], site];
  const items = BULK_ACTIONS.map((action) => ({
    label: action.label,
    danger: action.danger,
    // Permissions differ between projects; the dialog reports each VM that the API refuses.
    needs: projects.length === 1 ? needs(action) : undefined,
    disabledReason: vms.every((vm) => action.skipReason?.(vm))
      ? "This action applies to none of the selected VMs"
      : undefined,
    onSelect: () => setOpen({ action, vms }),
  }));
  return (
    <>
      {vms.length > 0 && (
        <section className="vm-bulk" aria-label="Bulk actions">
          <strong role="status">{formatNumber(vms.length)} selected</strong>
          {children}
          {items.slice(0, BUTTON_COUNT).map((it) => (
            <Button
              key={it.label}
              small
              needs={it.needs}
              disabledReason={it.disabledReason}
              onClick={it.onSelect}
            >
              {it.label}
            </Button>
          ))}
          <Menu small label="More" items={items.slice(BUTTON_COUNT)}>
            More
          </Menu>
          <Button variant="ghost" small iconOnly icon={X} onClick={onClear}>
            Clear selection
          </Button>
        </section>
      )}
      {open && <BulkDialog {...open} onClose={() => setOpen(undefined)} />}
    </>
  );
}
