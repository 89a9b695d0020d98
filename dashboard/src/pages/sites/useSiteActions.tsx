// The actions on a site, shared by the list and the site's page.

import { useNavigate } from "react-router";
import { api, unwrap, withRefreshPaused } from "~/api";
import { paths } from "~/lib/paths";
import { useDialog } from "~/pages/access/shared";
import { JoinDialog } from "~/pages/hosts/JoinButton";
import type { MenuItem } from "~/ui";
import { SiteDialog } from "./SiteDialog";
import { DEFAULT_SITE, SITE_PATH, type Site } from "./sites";

/** Returns a site's actions, `create`, and the open dialog, which the page must render. */
export function useSiteActions() {
  const { dialog, open, close, removal } = useDialog();
  const navigate = useNavigate();
  async function remove(site: Site) {
    await unwrap(api.DELETE(SITE_PATH, { params: { path: { site: site.id } } }));
    if (location.pathname !== paths.sites()) await navigate(paths.sites(), { replace: true });
  }
  const items = (site: Site): MenuItem[] => [
    {
      label: "Add host",
      needs: ["write", "join-tokens"],
      onSelect: () => open(<JoinDialog kind="host" site={site.name} onClose={close} />),
    },
    {
      label: "Edit",
      needs: ["write", "sites"],
      onSelect: () => open(<SiteDialog old={site} onClose={close} />),
    },
    {
      ...removal({
        kind: "site",
        name: site.name,
        needs: ["delete", "sites"],
        consequence: "Its settings are deleted, and its join tokens and credentials are revoked.",
        run: () => withRefreshPaused(() => remove(site)),
      }),
      disabledReason:
        site.status.host_count > 0 &&
        site.name !== DEFAULT_SITE &&
        "Move or remove its hosts first",
    },
  ];
  return { items, dialog, create: () => open(<SiteDialog onClose={close} />) };
}
