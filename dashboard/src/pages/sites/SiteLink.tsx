// The name of a site, as a link to its page.

import { Link } from "react-router";
import { usePermissions } from "~/api";
import { MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import { DEFAULT_SITE } from "./sites";

/** Shows plain text for the default site, and to a user who may not read sites. */
export function SiteLink({ name }: { name?: string | null }) {
  const { can } = usePermissions();
  if (!name) return MISSING;
  if (name === DEFAULT_SITE || !can("read", "sites", name)) return name;
  return <Link to={paths.site(name)}>{name}</Link>;
}
