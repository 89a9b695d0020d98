// Tells the user whether the page is current.

import { useApi, usePermissions } from "~/api";
import { type ConnectionState, connection } from "~/api/live/connection";
import { Notice } from "~/ui";

const PROBLEMS: Partial<Record<ConnectionState, [title: string, detail: string]>> = {
  unreachable: [
    "Connection lost",
    "This page shows the last known state and reconnects by itself.",
  ],
  "no-leader": [
    "This member cannot reach a leader",
    "Data may be out of date, and changes will fail until there is a quorum.",
  ],
  refused: [
    "Live updates are paused",
    "The member refused the event stream. Close other tabs or consoles if you have many open.",
  ],
};

/** A small indicator for the top bar. */
export function ConnectionIndicator() {
  const state = connection.useValue();
  const [tone, text] =
    state === "live"
      ? ["ok", "Live"]
      : state === "connecting"
        ? ["neutral", "Connecting"]
        : ["warn", "Reconnecting"];
  return (
    <span className="shell-live" data-tone={tone}>
      <span className="dot" />
      <span className="wide-only">{text}</span>
    </span>
  );
}

/** Explains a connection problem, with links to the same page on the other members. */
export function ConnectionBanner() {
  const problem = PROBLEMS[connection.useValue()];
  // The addresses must be known before the connection is lost.
  const members = useApi(
    "/api/v1/members",
    {},
    { enabled: usePermissions().can("read", "members") },
  );
  const others = members.data?.items.filter((it) => it.api_address !== location.host) ?? [];
  return (
    <div className="shell-banner" role="status">
      {problem && (
        <Notice tone="warn" title={problem[0]}>
          {problem[1]}
          {others.length > 0 && " You can also log in at another member:"}
          {others.map((it) => (
            <a key={it.id} href={`https://${it.api_address}${location.pathname}`}>
              {it.name}
            </a>
          ))}
        </Notice>
      )}
    </div>
  );
}
