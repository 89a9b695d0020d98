// Form fields that name a site.

import { useId } from "react";
import { useApi, usePermissions } from "~/api";
import { useDebounced } from "~/lib/hooks";
import { type FieldProps, TextField } from "~/ui";
import { DEFAULT_SITE, withSite } from "./sites";

const SUGGESTIONS_MAX = 20;

type LabelMap = Record<string, string>;
type Props<Value> = Partial<FieldProps> & {
  value: Value;
  onChange: (value: Value) => void;
  required?: boolean;
  placeholder?: string;
};

/** Takes a site's name, and suggests those that begin with the text. There can be thousands. */
export function SiteField({ value, onChange, hint, ...field }: Props<string>) {
  const listId = useId();
  const prefix = useDebounced(value);
  const { data } = useApi(
    "/api/v1/sites",
    { query: { name_prefix: prefix || undefined, limit: SUGGESTIONS_MAX } },
    { enabled: usePermissions().can("read", "sites"), live: ["site"] },
  );
  const names = data?.items.map((it) => it.name).sort() ?? [];
  const hasAllMatches = prefix === value && data !== undefined && !data.next_page_token;
  const isUnknown = hasAllMatches && !["", DEFAULT_SITE, ...names].includes(value);
  return (
    <>
      <TextField
        label="Site"
        list={listId}
        hint={isUnknown ? "No site has this name" : hint}
        {...field}
        value={value}
        onChange={(text) => onChange(text.trim())}
      />
      <datalist id={listId}>
        {names.map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </>
  );
}

/** Edits the label `site` of a host selector. `name` is the selector's JSON pointer. */
export function SiteSelectorField({ name, value, onChange, ...field }: Props<LabelMap>) {
  return (
    <SiteField
      name={`${name}/site`}
      placeholder="Any"
      {...field}
      value={value.site ?? ""}
      onChange={(site) => onChange(withSite(value, site))}
    />
  );
}
