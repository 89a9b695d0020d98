// The list of images.

import { CloudDownload, Disc3, Upload } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useList, useProject } from "~/api";
import { formatBytes, plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { UsedBy } from "~/pages/UsedBy";
import {
  Badge,
  Button,
  Card,
  ConfirmDialog,
  Dialog,
  EmptyState,
  FormDialog,
  Labels,
  LabelsField,
  Page,
  Properties,
  SearchInput,
  Table,
  Time,
} from "~/ui";
import { ImageCopyDialog } from "../federation/transfers";
import { AddImageDialog } from "./AddImageDialog";
import { TransferProgress } from "./TransferProgress";
import { transfers } from "./transfers";

type Image = Schema<"ImageView">;
type Props = { image: Image; onClose: () => void };

const target = (image: Image) => ({ path: { image: image.id }, query: { project: image.project } });

function DetailsDialog({ image, onClose }: Props) {
  return (
    <Dialog title={`Image ${image.name}`} wide onClose={onClose}>
      <Properties
        items={[
          ["ID", image.id],
          ["Project", image.project],
          ["Owner", image.owner],
          image.cmdline !== "" && ["Kernel command line", image.cmdline],
        ]}
      />
      <Table
        label="Files"
        rows={image.files}
        rowKey={(it) => it.role + it.digest}
        columns={[
          { header: "Content", width: 120, cell: (it) => it.role },
          { header: "Size", width: 100, align: "end", cell: (it) => formatBytes(it.size) },
          {
            header: "Virtual size",
            width: 110,
            align: "end",
            cell: (it) => formatBytes(it.virtual_size),
          },
          {
            header: "BLAKE3 digest",
            secondary: true,
            cell: (it) => <code title={it.digest}>{it.digest}</code>,
          },
        ]}
      />
    </Dialog>
  );
}

function LabelsDialog({ image, onClose }: Props) {
  const [labels, setLabels] = useState(image.labels);
  const save = () =>
    unwrap(
      api.PUT("/api/v1/images/{image}", {
        params: { ...target(image), header: { "If-Match": `"${image.etag}"` } },
        body: { name: image.name, spec: image.spec, labels },
      }),
    );
  return (
    <FormDialog
      title={`Edit image ${image.name}`}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <LabelsField value={labels} onChange={setLabels} />
    </FormDialog>
  );
}

function DeleteDialog({ image, onClose }: Props) {
  const remove = () => unwrap(api.DELETE("/api/v1/images/{image}", { params: target(image) }));
  return (
    <ConfirmDialog
      title={`Delete image ${image.name}`}
      confirmLabel="Delete image"
      typed={image.name}
      onConfirm={remove}
      onClose={onClose}
    >
      This permanently deletes the image from project {image.project}.
      <UsedBy kind="image" id={image.id} project={image.project} />
    </ConfirmDialog>
  );
}

/** Lists images and the transfers that will add more. */
export default function ImagesPage() {
  const { scope, selected } = useProject();
  const [search, setSearch] = useUrlState("q");
  const [adding, setAdding] = useState<"Upload" | "Pull">();
  const [open, setOpen] = useState<{ View: typeof DeleteDialog; image: Image }>();
  const list = useList("/api/v1/images", scope, { all: true });
  const running = transfers.useValue();
  return (
    <Page
      title="Images"
      actions={
        <>
          <Button
            icon={CloudDownload}
            needs={["write", "images"]}
            onClick={() => setAdding("Pull")}
          >
            Pull image
          </Button>
          <Button
            variant="primary"
            icon={Upload}
            needs={["write", "images"]}
            onClick={() => setAdding("Upload")}
          >
            Upload image
          </Button>
        </>
      }
    >
      {!adding &&
        running.map((it) => (
          <Card
            key={it.id}
            title={it.name}
            actions={
              <Button small onClick={it.cancel}>
                Cancel transfer
              </Button>
            }
          >
            <TransferProgress {...it} />
          </Card>
        ))}
      <div className="toolbar">
        <SearchInput label="Search images" value={search} onChange={setSearch} />
      </div>
      <Table
        fill
        label="Images"
        list={list}
        rows={list.items.filter((it) => it.name.includes(search.toLowerCase()))}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
          !selected && { header: "Project", width: 100, cell: (it) => it.project },
          {
            header: "Content",
            width: 180,
            secondary: true,
            cell: (it) => it.files.map((file) => file.role).join(", "),
          },
          {
            header: "Size",
            width: 100,
            align: "end",
            cell: (it) => formatBytes(it.size),
            sortBy: (it) => it.size,
          },
          {
            header: "Stored on",
            width: 130,
            secondary: true,
            cell: (it) =>
              it.safe ? (
                plural(it.holders.length, "member")
              ) : (
                <Badge tone="warn" title="Not yet on a majority of members">
                  replicating
                </Badge>
              ),
          },
          { header: "Labels", secondary: true, cell: (it) => <Labels labels={it.labels} /> },
          {
            header: "Created",
            width: 120,
            secondary: true,
            cell: (it) => <Time at={it.created_at} />,
            sortBy: (it) => it.created_at,
          },
        ]}
        actions={(image) => [
          {
            label: "Create VM",
            needs: ["write", "vms", image.project],
            to: `${paths.vmCreate()}?image=${image.name}&project=${image.project}`,
          },
          { label: "Show details", onSelect: () => setOpen({ View: DetailsDialog, image }) },
          {
            label: "Edit labels",
            needs: ["write", "images", image.project],
            onSelect: () => setOpen({ View: LabelsDialog, image }),
          },
          {
            label: "Copy to a peer",
            needs: ["write", "images", image.project],
            onSelect: () => setOpen({ View: ImageCopyDialog, image }),
          },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "images", image.project],
            onSelect: () => setOpen({ View: DeleteDialog, image }),
          },
        ]}
        empty={
          <EmptyState icon={Disc3} title={search ? "No matching images" : "No images yet"}>
            VMs boot from images. Pull a cloud image from the catalogue, or upload a disk or an ISO.
          </EmptyState>
        }
      />
      {adding && <AddImageDialog action={adding} onClose={() => setAdding(undefined)} />}
      {open && <open.View image={open.image} onClose={() => setOpen(undefined)} />}
    </Page>
  );
}
