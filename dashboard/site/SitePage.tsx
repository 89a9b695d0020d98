// What one host knows of its uplink, its VMs and the other hosts of its site.

import { useQuery } from "@tanstack/react-query";
import { formatDateTime, formatDuration, sentenceCase } from "~/lib/format";
import { Button, ErrorNotice, Notice, Page, Properties, Spinner } from "~/ui";
import { type LocalUplink, readHost, signOut } from "./agent";
import { Peers } from "./Peers";
import { Vms } from "./Vms";

const POLL_MS = 2000;

function Uplink({ uplink }: { uplink: LocalUplink }) {
  if (uplink.state === "connected")
    return <Notice tone="ok" title="This host is connected to the control plane" />;
  const span = formatDuration(uplink.down_for_ms);
  const outage = uplink.has_connected
    ? `The uplink has been down for ${span}`
    : `The uplink has been down since the agent started, ${span} ago`;
  return (
    <Notice tone="warn" title={uplink.down_for_ms === null ? "No leader is reachable" : outage}>
      <p>{sentenceCase(uplink.explanation)}.</p>
      <details>
        <summary>Details for your administrator</summary>
        <Properties
          items={[
            ["This host's clock", formatDateTime(uplink.clock)],
            ...uplink.members.map((it) => [it.address, it.detail || it.state] as const),
          ]}
        />
      </details>
    </Notice>
  );
}

/** The page after signing in. It shows no state while the host does not answer. */
export function SitePage() {
  const { data, error } = useQuery({
    queryKey: ["host"],
    queryFn: readHost,
    refetchInterval: POLL_MS,
    staleTime: 0,
    retry: false,
  });
  return (
    <main>
      <Page
        title={data ? `Site ${data.site.name}` : "Site"}
        description={data && `As seen by host ${data.site.host}`}
        actions={<Button onClick={() => signOut()}>Sign out</Button>}
      >
        <ErrorNotice error={error} />
        {!data && !error && <Spinner />}
        {data && !error && (
          <>
            <Uplink uplink={data.site.uplink} />
            <Vms site={data.site} vms={data.vms} />
            <Peers site={data.site} />
          </>
        )}
      </Page>
    </main>
  );
}
