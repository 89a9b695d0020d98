// Inserts and ejects the images in a VM's CD drives.

import { useState } from "react";
import { api, type Schema, unwrap, useList } from "~/api";
import { ErrorNotice, FormDialog, Notice, SelectField } from "~/ui";

/** Lets the user choose an image for each drive. A VM without a drive gets one. */
export function CdDialog({ vm, onClose }: { vm: Schema<"VmView">; onClose: () => void }) {
  const query = { project: vm.project };
  const images = useList("/api/v1/images", query, { all: true });
  const [chosen, setChosen] = useState<Record<number, string>>({});
  const withChoices = ({ spec }: Schema<"VmView">) => {
    const drives: Schema<"CdDrive">[] = spec.cdroms?.length ? spec.cdroms : [{}];
    return drives.map((drive, at) => ({ ...drive, image: (chosen[at] ?? drive.image) || null }));
  };
  const discs = images.items
    .filter((image) => image.files.some((file) => file.role === "raw-disk"))
    .map((image) => ({ value: image.id, label: image.name }));
  const save = async () => {
    const params = { path: { vm: vm.id }, query };
    // The page's copy can have an old ETag, for example just after a migration.
    const current = await unwrap(api.GET("/api/v1/vms/{vm}", { params }));
    return unwrap(
      api.PUT("/api/v1/vms/{vm}/spec", {
        params: { ...params, header: { "If-Match": `"${current.etag}"` } },
        body: { ...current.spec, cdroms: withChoices(current) },
      }),
    );
  };
  return (
    <FormDialog title="Change CD" submitLabel="Save" onSubmit={save} onClose={onClose}>
      {!vm.spec.cdroms?.length && (
        <Notice tone="info" title="This VM has no CD drive">
          Saving adds one. The guest sees it after the VM's next start.
        </Notice>
      )}
      {images.error && <ErrorNotice error={images.error} />}
      {withChoices(vm).map((drive, at) => (
        <SelectField
          key={drive.slot ?? at}
          label={`CD drive ${at + 1}`}
          name={`/cdroms/${at}/image`}
          hint="To add an ISO file to this list, upload it on the Images page."
          options={[{ value: "", label: "Empty" }, ...discs]}
          value={drive.image ?? ""}
          onChange={(image) => setChosen({ ...chosen, [at]: image })}
        />
      ))}
    </FormDialog>
  );
}
