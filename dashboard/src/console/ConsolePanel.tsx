// The console tab of the VM page.

import type { Schema } from "~/api";
import { useUrlState } from "~/lib/url-state";
import { ConsoleView } from "./ConsoleView";

/** Shows the console that the URL selects. As a direct child of `Page`, it fills the window. */
export default function ConsolePanel({ vm }: { vm: Schema<"VmView"> }) {
  const [wanted, setWanted] = useUrlState("console");
  return <ConsoleView vm={vm} wanted={wanted} onKindChange={setWanted} />;
}
