// The state of the connection to the cluster.

import { createStore } from "~/lib/store";

/** `refused` means that the member answers but denies the event stream, as at a user's limit. */
export type ConnectionState = "connecting" | "live" | "unreachable" | "no-leader" | "refused";

/** The current state. Leaving `live` makes the event stream reconnect. */
export const connection = createStore<ConnectionState>("connecting");
