// The lists of import batches and import sources.

import { Import, Plus } from "lucide-react";
import { Link } from "react-router";
import { api, unwrap, useDenial, useList, usePermissions, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { useDialog } from "~/pages/access/shared";
import { Button, EmptyState, type MenuItems, Page, Section, Table, Time } from "~/ui";
import { type Batch, BatchBadge, POLLING } from "./batch";
import { KIND_LABELS, SOURCE_PATH, type Source, SourceDialog } from "./SourceDialog";

function importedText({ vms }: Batch): string {
  return `${vms.filter((it) => it.state === "done").length} of ${vms.length}`;
}

function Sources() {
  const sources = useList("/api/v1/import-sources", {}, { all: true });
  const { dialog, open, close, removal } = useDialog();
  const actions = (source: Source): MenuItems => {
    const params = { path: { "import-source": source.id } };
    return [
      {
        label: "Import VMs",
        needs: ["write", "imports"],
        to: `${paths.importCreate()}?source=${source.name}`,
      },
      {
        label: "Edit",
        needs: ["write", "imports"],
        onSelect: () => open(<SourceDialog old={source} onClose={close} />),
      },
      removal({
        kind: "import source",
        name: source.name,
        needs: ["delete", "imports"],
        consequence: "The server, its VMs and the secret stay as they are.",
        run: () => unwrap(api.DELETE(SOURCE_PATH, { params })),
      }),
    ];
  };
  return (
    <Section
      title="Sources"
      actions={
        <Button
          icon={Plus}
          needs={["write", "imports"]}
          onClick={() => open(<SourceDialog onClose={close} />)}
        >
          Add source
        </Button>
      }
    >
      <Table
        label="Import sources"
        list={sources}
        rowKey={(it) => it.id}
        actions={actions}
        empty={
          <EmptyState title="No import sources">
            A source is a vCenter, an ESXi or libvirt host, or a node of Proxmox VE.
          </EmptyState>
        }
        columns={[
          { header: "Name", sortBy: (it) => it.name, cell: (it) => it.name },
          { header: "Kind", cell: (it) => KIND_LABELS[it.spec.kind ?? "vsphere"] },
          { header: "Address", cell: (it) => it.spec.address },
          { header: "User", secondary: true, cell: (it) => it.spec.user },
          { header: "Site", secondary: true, cell: (it) => it.spec.site },
        ]}
      />
      {dialog}
    </Section>
  );
}

/** Lists the batches of the selected projects, and the servers from which VMs can be imported. */
export default function ImportListPage() {
  const batches = useList("/api/v1/import-batches", useProject().scope, { all: true, ...POLLING });
  const { can } = usePermissions();
  const denial = useDenial(["write", "imports"]);
  return (
    <Page
      title="Imports"
      actions={
        <Button variant="primary" icon={Import} disabledReason={denial} to={paths.importCreate()}>
          Import VMs
        </Button>
      }
    >
      <Table
        label="Import batches"
        list={batches}
        rowKey={(it) => it.id}
        empty={
          <EmptyState icon={Import} title="No import batches">
            A batch copies VMs from another hypervisor while they run, and then starts them here.
          </EmptyState>
        }
        columns={[
          {
            header: "Name",
            sortBy: (it) => it.name,
            cell: (it) => <Link to={paths.importBatch(it)}>{it.name}</Link>,
          },
          { header: "Project", secondary: true, cell: (it) => it.project },
          { header: "Source", secondary: true, cell: (it) => it.spec.source },
          { header: "State", cell: (it) => <BatchBadge batch={it} /> },
          { header: "Imported VMs", cell: importedText },
          { header: "Created", secondary: true, cell: (it) => <Time at={it.created_at} /> },
        ]}
      />
      {can("read", "imports") && <Sources />}
    </Page>
  );
}
