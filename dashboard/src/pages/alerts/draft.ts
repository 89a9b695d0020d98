// The state of a dialog that edits the manifest of an object.

import { useState } from "react";

/** Makes an update fail if somebody else has changed the object. */
export const ifUnchanged = ({ etag }: { etag: number }) => ({ "If-Match": `"${etag}"` });

/** Holds the manifest of `old`, or of a new object. `bind` connects a field to a key of the spec. */
export function useDraft<Spec>(
  old: { name: string; labels: Record<string, string>; spec: Spec } | undefined,
  initial: NoInfer<Spec>,
  initialName = "",
) {
  const [name, setName] = useState(old?.name ?? initialName);
  const [spec, setSpec] = useState(old?.spec ?? initial);
  return {
    body: { name, labels: old?.labels, spec },
    setSpec,
    nameField: {
      label: "Name",
      name: "/name",
      required: true,
      disabled: Boolean(old),
      value: name,
      onChange: setName,
    },
    bind: <Key extends keyof Spec & string>(key: Key) => ({
      name: `/spec/${key}`,
      value: spec[key],
      onChange: (value: Spec[Key]) => setSpec((previous) => ({ ...previous, [key]: value })),
    }),
  };
}
