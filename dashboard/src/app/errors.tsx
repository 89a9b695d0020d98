// What appears in place of a page that does not exist or cannot render.

import { SearchX, TriangleAlert } from "lucide-react";
import { Component, type ReactNode, useEffect } from "react";
import { errorText } from "~/api";
import { connection } from "~/api/live/connection";
import { paths } from "~/lib/paths";
import { Button, EmptyState, Page } from "~/ui";

/** The page for an unknown URL. */
export function NotFoundPage() {
  return (
    <Page title="Page not found">
      <EmptyState
        icon={SearchX}
        title="There is no page at this address"
        action={<Button to={paths.overview()}>Go to the overview</Button>}
      />
    </Page>
  );
}

function RenderFailure({ error }: { error: unknown }) {
  // Browsers remember a failed module download, so only a reload recovers after an outage.
  const state = connection.useValue();
  useEffect(() => {
    if (state !== "unreachable") return;
    return connection.subscribe(() => location.reload());
  }, [state]);
  return (
    <EmptyState
      icon={TriangleAlert}
      title="Cannot show this page"
      action={<Button onClick={() => location.reload()}>Reload</Button>}
    >
      <p>The member may be unreachable or may have been upgraded.</p>
      <p className="mono">{errorText(error)}</p>
    </EmptyState>
  );
}

type BoundaryProps = { resetKey?: string; children: ReactNode };

/** Shows an error in place of children that throw, until `resetKey` changes. */
export class ErrorBoundary extends Component<BoundaryProps> {
  state: { error?: unknown } = {};

  static getDerivedStateFromError(error: unknown) {
    return { error };
  }

  componentDidUpdate(previous: BoundaryProps) {
    if (this.state.error && previous.resetKey !== this.props.resetKey)
      this.setState({ error: undefined });
  }

  render() {
    return this.state.error ? <RenderFailure error={this.state.error} /> : this.props.children;
  }
}
