// The project switcher, the links to all pages, and the user's menu.

import { CircleUser, Keyboard, LogOut, Moon, Scale, Sun, SunMoon } from "lucide-react";
import { NavLink, useMatch, useNavigate } from "react-router";
import { logOut, useAction, useProject, useSession } from "~/api";
import { paths } from "~/lib/paths";
import { setTheme, useTheme } from "~/lib/theme";
import { Menu, Select } from "~/ui";
import { useNavigation } from "./navigation";

/** The commands that choose a theme. */
export const THEME_COMMANDS = (
  [
    ["light", "Light theme", Sun],
    ["dark", "Dark theme", Moon],
    ["system", "System theme", SunMoon],
  ] as const
).map(([choice, label, icon]) => ({ choice, label, icon, onSelect: () => setTheme(choice) }));

function ProjectSwitcher() {
  const { selected = "", projects, select } = useProject();
  const navigate = useNavigate();
  const shownProject = useMatch("/vms/:project/:vm/*")?.params.project;
  function change(project: string) {
    if (project && shownProject && project !== shownProject) navigate(paths.vms());
    select(project || undefined);
  }
  return (
    <Select
      label="Switch project"
      value={selected}
      onChange={change}
      options={[{ value: "", label: "All projects" }, ...projects.map((it) => it.name)]}
    />
  );
}

/** The content of the sidebar, which is a drawer on phones. */
export function Sidebar({ onShowShortcuts }: { onShowShortcuts: () => void }) {
  const { groups } = useNavigation();
  const { user } = useSession();
  const { choice } = useTheme();
  const leave = useAction(logOut);
  return (
    <>
      <ProjectSwitcher />
      <nav className="shell-nav" aria-label="Main">
        {groups.map(({ title, pages }) => (
          <div key={title}>
            {title && <p>{title}</p>}
            {pages.map((page) => (
              <NavLink key={page.to} to={page.to}>
                <page.icon />
                {page.label}
              </NavLink>
            ))}
          </div>
        ))}
      </nav>
      <Menu
        label={`User menu for ${user.name}`}
        variant="ghost"
        className="shell-user"
        icon={CircleUser}
        items={[
          { label: "Account", icon: CircleUser, to: paths.account() },
          { label: "Keyboard shortcuts", icon: Keyboard, onSelect: onShowShortcuts },
          ...THEME_COMMANDS.map((it) => ({ ...it, checked: it.choice === choice })),
          {
            label: "Third-party licences",
            icon: Scale,
            onSelect: () => window.open("/licences.txt"),
          },
          { label: "Log out", icon: LogOut, onSelect: leave.mutate },
        ]}
      >
        {user.name}
      </Menu>
    </>
  );
}
