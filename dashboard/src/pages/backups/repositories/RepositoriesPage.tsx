// The directories and buckets that store backups.

import { Database, Plus } from "lucide-react";
import { api, errorText, type Schema, unwrap, useList } from "~/api";
import { useDialog, ValueDialog } from "~/pages/access/shared";
import { UsedBy } from "~/pages/UsedBy";
import {
  Button,
  EmptyState,
  type MenuItem,
  type MenuItems,
  Notice,
  Page,
  Table,
  toast,
} from "~/ui";
import { BackupTabs } from "../BackupTabs";
import {
  paramsOf,
  RepositoryStatus,
  ResultsDialog,
  RotateKeysDialog,
  SyncDialog,
  startTask,
} from "./maintenance";
import { PERIODS, type Repository, RepositoryDialog } from "./RepositoryDialog";

const showError = (error: unknown) => toast(errorText(error), "danger");

function formatRetention({ spec: { retention } }: Repository) {
  const rules = PERIODS.flatMap((it) => (retention?.[it] ? [`${retention[it]} ${it}`] : []));
  return rules.join(", ") || "all";
}

/** Lists the repositories and offers their maintenance. */
export default function RepositoriesPage() {
  const list = useList("/api/v1/repositories", {}, { all: true });
  const { dialog, open, close, removal } = useDialog();
  const unsaved = list.items.filter((it) => it.ready && !it.key_exported).map((it) => it.name);

  function actions(repository: Repository): MenuItems {
    const { name } = repository;
    const params = paramsOf(repository);
    const others = list.items.map((it) => it.name).filter((it) => it !== name);
    const change = (label: string, onSelect: () => void): MenuItem => ({
      label,
      needs: ["write", "repositories"],
      onSelect,
    });
    const task = (label: string, body: Schema<"MaintenanceTask">) =>
      change(label, () => void startTask(repository, body).catch(showError));
    async function exportKey() {
      const { key } = await unwrap(api.POST("/api/v1/repositories/{repository}/key", { params }));
      const note = "Keep this key outside the cluster. It decrypts the backups of all projects.";
      open(<ValueDialog title={`Key of ${name}`} note={note} value={key} onClose={close} />);
    }
    return [
      {
        label: "Show results",
        onSelect: () => open(<ResultsDialog repository={repository} onClose={close} />),
      },
      change("Edit", () => open(<RepositoryDialog old={repository} onClose={close} />)),
      {
        label: "Export key",
        needs: ["reveal", "repositories"],
        onSelect: () => void exportKey().catch(showError),
      },
      task("Check", { kind: "check" }),
      task("Scan", { kind: "scan" }),
      task("Verify", { kind: "verify" }),
      others.length > 0 &&
        change("Sync", () => open(<SyncDialog {...{ repository, others }} onClose={close} />)),
      task("Back up the control plane", { kind: "back-up-control-plane" }),
      removal({
        verb: "Prune",
        kind: "repository",
        name,
        needs: ["write", "repositories"],
        consequence: `Deletes the unprotected backups that retention does not keep. It keeps ${formatRetention(repository)}.`,
        run: () => startTask(repository, { kind: "prune" }),
      }),
      removal({
        kind: "repository",
        name,
        typed: true,
        needs: ["delete", "repositories"],
        consequence: (
          <>
            The cluster forgets the backups and the key. The data is not deleted.
            <UsedBy kind="repository" id={repository.id} />
          </>
        ),
        run: () => unwrap(api.DELETE("/api/v1/repositories/{repository}", { params })),
      }),
    ];
  }

  return (
    <Page
      title="Backups"
      tabs={<BackupTabs />}
      actions={
        <>
          <Button
            needs={["write", "repositories"]}
            onClick={() => open(<RotateKeysDialog onClose={close} />)}
          >
            Rotate keys
          </Button>
          <Button
            variant="primary"
            icon={Plus}
            needs={["write", "repositories"]}
            onClick={() => open(<RepositoryDialog onClose={close} />)}
          >
            Create repository
          </Button>
        </>
      }
    >
      {unsaved.length > 0 && (
        <Notice tone="warn" title={`Export the key of ${unsaved.join(", ")}`}>
          Without a copy of the key, backups cannot be restored after the loss of the cluster.
        </Notice>
      )}
      <Table
        fill
        label="Repositories"
        list={list}
        rowKey={(it) => it.id}
        actions={actions}
        empty={
          <EmptyState icon={Database} title="No repositories">
            A repository is a directory or S3 bucket that stores encrypted backups.
          </EmptyState>
        }
        columns={[
          { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
          { header: "Status", cell: (it) => <RepositoryStatus {...it} /> },
          {
            header: "Default",
            width: 90,
            secondary: true,
            cell: (it) => (it.spec.default ? "yes" : "no"),
          },
          {
            header: "Location",
            secondary: true,
            cell: ({ spec: { location } }) =>
              location.kind === "s3" ? location.url : location.path,
          },
          { header: "Keeps", secondary: true, cell: formatRetention },
          { header: "Backups", width: 90, align: "end", secondary: true, cell: (it) => it.backups },
        ]}
      />
      {dialog}
    </Page>
  );
}
