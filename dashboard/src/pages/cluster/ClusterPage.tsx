// The page of the control plane.

import { Navigate, useParams } from "react-router";
import { paths } from "~/lib/paths";
import { JoinButton } from "~/pages/hosts/JoinButton";
import { Page, Tabs } from "~/ui";
import { Doctor } from "./Doctor";
import { Drills } from "./Drills";
import { Links } from "./Links";
import { Members } from "./Members";
import { Recovery } from "./Recovery";
import { Settings } from "./Settings";
import { Upgrade } from "./Upgrade";

const TABS = [
  { path: undefined, label: "Members", Content: Members },
  { path: "doctor", label: "Health checks", Content: Doctor },
  { path: "links", label: "Links", Content: Links },
  { path: "upgrade", label: "Upgrade", Content: Upgrade },
  { path: "drills", label: "Drills", Content: Drills },
  { path: "recovery", label: "Recovery", Content: Recovery },
  { path: "settings", label: "Settings", Content: Settings },
];

/** Shows the selected tab. */
export default function ClusterPage() {
  const { tab } = useParams();
  const Content = TABS.find((it) => it.path === tab)?.Content;
  if (!Content) return <Navigate replace to={paths.cluster()} />;
  return (
    <Page
      title="Cluster"
      actions={<JoinButton kind="member" />}
      tabs={
        <Tabs
          label="Cluster"
          tabs={TABS.map(({ label, path }) => ({ label, to: paths.cluster(path) }))}
        />
      }
    >
      <Content />
    </Page>
  );
}
