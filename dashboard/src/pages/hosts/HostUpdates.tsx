// The pending updates of a host's operating system.

import { type Schema, useApi } from "~/api";
import { Badge, EmptyState, Loaded, Properties, Table } from "~/ui";

/** Lists the packages that the host's updater has found. */
export function HostUpdates({ host }: { host: Schema<"HostView"> }) {
  const { system } = host;
  const enabled = !!system && host.connectivity === "connected";
  const query = useApi("/api/v1/hosts/{host}/updates", { path: { host: host.id } }, { enabled });
  if (!system)
    return (
      <EmptyState title="Updates are unknown">
        Install the package novacron-updater on this host.
      </EmptyState>
    );
  return (
    <>
      <Properties
        items={[
          ["System", system.release],
          ["Kernel", system.needs_reboot ? `${system.kernel}; needs a reboot` : system.kernel],
          ["Updates", `${system.updates}, of which ${system.security_updates} for security`],
          [
            "Rollback",
            system.can_roll_back ? "Automatic" : "None; the host is not from the host image",
          ],
        ]}
      />
      {enabled && (
        <Loaded query={query}>
          {({ packages }) => (
            <Table
              label="Pending updates"
              rows={packages}
              rowKey={(it) => it.name}
              empty={<EmptyState title="No updates are pending" />}
              columns={[
                { header: "Package", cell: (it) => it.name },
                { header: "Installed", secondary: true, cell: (it) => it.installed },
                { header: "Available", cell: (it) => it.available },
                {
                  header: "Kind",
                  width: 110,
                  cell: (it) => it.is_security && <Badge tone="warn">security</Badge>,
                },
              ]}
            />
          )}
        </Loaded>
      )}
    </>
  );
}
