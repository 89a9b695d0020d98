// Browses the disks of a backup and downloads files from them.

import { Download, FolderOpen } from "lucide-react";
import { Link, useSearchParams } from "react-router";
import { ensureFreshLogin, type Schema, useAction, useApi, useDenial } from "~/api";
import { formatBytes, formatDateTime } from "~/lib/format";
import { Button, Card, EmptyState, Loaded, Notice, Table } from "~/ui";
import type { Backup } from "./backup";

type Entry = Schema<"FileEntry">;

const PAGE_SIZE = 200;
const LISTABLE: Entry["kind"][] = ["disk", "volume", "directory"];
const DOWNLOADABLE: Entry["kind"][] = ["volume", "directory", "file"];
const SIZED: Entry["kind"][] = ["disk", "volume", "file"];

const linkTo = (parts: string[], offset = 0) =>
  `?${new URLSearchParams({ path: parts.join("/"), ...(offset > 0 && { offset: `${offset}` }) })}`;

/** The browser streams the response to disk, so a file of any size works. */
async function save({ id, project }: Backup, path: string) {
  await ensureFreshLogin();
  const href = `/api/v1/backups/${id}/files/content?${new URLSearchParams({ project, path })}`;
  Object.assign(document.createElement("a"), { href, download: "" }).click();
}

function Entries({ backup, parts, items }: { backup: Backup; parts: string[]; items: Entry[] }) {
  const download = useAction((name: string) => save(backup, [...parts, name].join("/")));
  return (
    <Table
      label="Files"
      rows={items}
      rowKey={(it) => `${items.indexOf(it)}`}
      empty={<EmptyState icon={FolderOpen} title="No files" />}
      columns={[
        {
          header: "Name",
          cell: ({ name, kind }) =>
            LISTABLE.includes(kind) ? <Link to={linkTo([...parts, name])}>{name}</Link> : name,
        },
        { header: "Type", cell: (it) => (it.detail ? `${it.kind}: ${it.detail}` : it.kind) },
        {
          header: "Size",
          secondary: true,
          cell: (it) => SIZED.includes(it.kind) && formatBytes(it.size_bytes),
        },
        {
          header: "Modified",
          secondary: true,
          cell: (it) => it.modified_s != null && formatDateTime(it.modified_s * 1000),
        },
        {
          header: "Download",
          cell: ({ name, kind }) =>
            DOWNLOADABLE.includes(kind) && (
              <Button
                small
                iconOnly
                variant="ghost"
                icon={Download}
                onClick={() => download.mutate(name)}
              >
                {`Download ${name}${kind === "file" ? "" : ".tar"}`}
              </Button>
            ),
        },
      ]}
    />
  );
}

function Directory({ backup }: { backup: Backup }) {
  const [params] = useSearchParams();
  const path = params.get("path") ?? "";
  const offset = Number(params.get("offset")) || 0;
  const parts = path.split("/").filter(Boolean);
  const query = useApi(
    "/api/v1/backups/{backup}/files",
    { path: { backup: backup.id }, query: { project: backup.project, path, offset } },
    // The content of a backup never changes.
    { live: [] },
  );
  return (
    <>
      <nav aria-label="Path" className="row">
        {["Disks", ...parts].map((name, depth) => {
          const to = linkTo(parts.slice(0, depth));
          return <Link key={to} to={to}>{`${name} /`}</Link>;
        })}
      </nav>
      <Loaded query={query}>
        {({ items, total }) => (
          <>
            <Entries backup={backup} parts={parts} items={items} />
            {total > PAGE_SIZE && (
              <nav aria-label="Pages of files" className="row">
                <span>{`${offset + 1} to ${offset + items.length} of ${total}`}</span>
                {offset > 0 && (
                  <Link className="button" to={linkTo(parts, offset - PAGE_SIZE)}>
                    Previous
                  </Link>
                )}
                {offset + PAGE_SIZE < total && (
                  <Link className="button" to={linkTo(parts, offset + PAGE_SIZE)}>
                    Next
                  </Link>
                )}
              </nav>
            )}
          </>
        )}
      </Loaded>
    </>
  );
}

/** Shows the directory of a backup that the URL names. */
export function BackupFiles({ backup }: { backup: Backup }) {
  const denial = useDenial(["connect", "backups", backup.project]);
  return (
    <Card title="Files">{denial ? <Notice>{denial}</Notice> : <Directory backup={backup} />}</Card>
  );
}
