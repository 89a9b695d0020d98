// A console in a window of its own.

import { useNavigate, useParams } from "react-router";
import { useApi } from "~/api";
import { ConsoleView } from "~/console/ConsoleView";
import { paths } from "~/lib/paths";
import { Loaded } from "~/ui";

/** Shows the console that the path names, without the sidebar. */
export default function ConsoleWindow() {
  const { project = "", vm: name = "", kind } = useParams();
  const navigate = useNavigate();
  const query = useApi("/api/v1/vms/{vm}", { path: { vm: name }, query: { project } });
  return (
    <main className="console-window">
      <Loaded query={query}>
        {(vm) => (
          <>
            <title>{`Console of ${vm.name}`}</title>
            <h1>{vm.name}</h1>
            <ConsoleView
              poppedOut
              vm={vm}
              wanted={kind}
              onKindChange={(next) =>
                navigate(paths.consoleWindow({ project, name }, next), { replace: true })
              }
            />
          </>
        )}
      </Loaded>
    </main>
  );
}
