// Keeps a console's WebSocket connected across migrations, restarts and network failures.

/** Whether a console is usable, with a sentence for the user. */
export interface ConnectionState {
  connected: boolean;
  text: string;
}

/** A terminal or a VNC display. It outlives its connections. */
export interface ConsoleScreen {
  /** Starts using a socket that has just opened. Calls `onReady` once the user can type. */
  attach(socket: WebSocket, onReady: () => void): void;
  /** Types text into the guest. Throws, before typing anything, if it cannot type all of it. */
  paste(text: string): void;
  /** Presses keys together, given as X11 keysyms. Only a VNC display has a keyboard. */
  press?(keysyms: readonly number[]): void;
  focus(): void;
  dispose(): void;
}

/** Arguments of {@link keepConnected}. */
export interface ConnectionOptions {
  url: string;
  /** The WebSocket subprotocols to offer. */
  protocols?: string[];
  screen: ConsoleScreen;
  /**
   * Runs before each attempt, and throws to postpone it. `guestClosed` tells that the VM ended the
   * last connection. Browsers hide why a handshake failed, so this also supplies the explanation.
   */
  check: (guestClosed: boolean) => Promise<void>;
  onState: (state: ConnectionState) => void;
}

/** The API's close code for a VM that stopped, restarted or migrated. */
const GUEST_CLOSED = 4000;
const RETRY_MS_MIN = 500;
const RETRY_MS_MAX = 15_000;

/** Connects, and reconnects with exponential backoff until the returned function is called. */
export function keepConnected({
  url,
  protocols,
  screen,
  check,
  onState,
}: ConnectionOptions): () => void {
  let stopped = false;
  let guestClosed = false;
  let delayMs = RETRY_MS_MIN;
  let socket: WebSocket | undefined;
  let timer = setTimeout(() => void connect());

  function retry(reason: string) {
    if (stopped) return;
    onState({ connected: false, text: `Reconnecting: ${reason}` });
    timer = setTimeout(() => void connect(), delayMs);
    delayMs = Math.min(delayMs * 2, RETRY_MS_MAX);
  }

  async function connect() {
    try {
      await check(guestClosed);
    } catch (error) {
      retry(error instanceof Error ? error.message : String(error));
      return;
    }
    if (stopped) return;
    const opening = new WebSocket(url, protocols);
    opening.binaryType = "arraybuffer";
    let openedAt = Infinity;
    opening.addEventListener("open", () => {
      // Closing during the handshake would make the browser log an error.
      if (stopped) {
        opening.close();
        return;
      }
      socket = opening;
      openedAt = performance.now();
      screen.attach(opening, () => stopped || onState({ connected: true, text: "Connected" }));
    });
    opening.addEventListener("close", ({ code, reason }) => {
      guestClosed = code === GUEST_CLOSED;
      // Every connection is audited, so one that closes at once must not reset the backoff.
      if (performance.now() - openedAt > RETRY_MS_MAX) delayMs = RETRY_MS_MIN;
      const refused = "the host is unavailable, or too many consoles are open";
      retry(reason || (socket === opening ? "the connection was lost" : refused));
    });
  }

  return () => {
    stopped = true;
    clearTimeout(timer);
    socket?.close();
  };
}
