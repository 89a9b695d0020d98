// Recovery of the cluster from a control-plane backup.

import { useState } from "react";
import { api, type Schema, unwrap, useApi } from "~/api";
import { Button, Card, CheckboxField, FormDialog, Loaded, TextField } from "~/ui";

function RecoveryMode({ mode }: { mode: Schema<"RecoveryModeView"> }) {
  const [force, setForce] = useState<boolean>();
  return (
    <Card
      title="Recovery mode"
      description={`The cluster was restored to its state of ${mode.state_at}. VMs keep running, but cannot be changed.`}
      actions={
        <Button needs={["write", "members"]} onClick={() => setForce(false)}>
          Accept
        </Button>
      }
    >
      <p>Hosts that have reported: {mode.reported_hosts.join(", ") || "none"}</p>
      <p>Hosts that have not: {mode.silent_hosts.join(", ") || "none"}</p>
      <ul aria-label="Differences">
        {[...new Set(mode.differences)].map((difference) => (
          <li key={difference}>{difference}</li>
        ))}
        {mode.omitted > 0 && <li>{mode.omitted} differences are not shown</li>}
      </ul>
      {force !== undefined && (
        <FormDialog
          title="Accept the restore"
          submitLabel="Accept"
          danger
          onSubmit={() => unwrap(api.POST("/api/v1/cluster/recovery/accept", { body: { force } }))}
          onClose={() => setForce(undefined)}
        >
          <p>First remove the hosts, users and tokens that you had removed after the backup.</p>
          {mode.silent_hosts.length > 0 && (
            <CheckboxField
              label="Go on without the other hosts, although they may have newer disks"
              value={force}
              onChange={setForce}
            />
          )}
        </FormDialog>
      )}
    </Card>
  );
}

function RecoveryKey({ isSet }: { isSet: boolean }) {
  const [key, setKey] = useState<string>();
  return (
    <Card
      title="Recovery key"
      description="Opens every repository, and the backups that the cluster makes of itself each day."
      actions={
        <Button needs={["reveal", "keys"]} onClick={() => setKey("")}>
          {isSet ? "Replace key" : "Set key"}
        </Button>
      }
    >
      <p>
        {isSet ? "A recovery key is set." : "Without a key, the cluster does not back itself up."}
      </p>
      {key !== undefined && (
        <FormDialog
          title="Set the recovery key"
          submitLabel="Save"
          onSubmit={() =>
            unwrap(api.PUT("/api/v1/cluster/recovery/key", { body: { public_key: key.trim() } }))
          }
          onClose={() => setKey(undefined)}
        >
          <p>
            Run <code>age-keygen -o recovery.key</code>, and keep that file outside the cluster.
          </p>
          <TextField
            label="Public key"
            name="/public_key"
            placeholder="age1..."
            required
            value={key}
            onChange={setKey}
          />
        </FormDialog>
      )}
    </Card>
  );
}

/** Shows the recovery key, and what a restore has left for an admin to decide. */
export function Recovery() {
  const query = useApi("/api/v1/cluster/recovery");
  return (
    <Loaded query={query}>
      {({ mode, has_key, awaited_hosts = [] }) => (
        <>
          {mode && <RecoveryMode mode={mode} />}
          {awaited_hosts.length > 0 && (
            <Card
              title="Sites in recovery mode"
              description="A site's VMs cannot be changed until each of its hosts has reported or is confirmed down."
            >
              <p>Hosts that have not reported: {awaited_hosts.join(", ")}</p>
            </Card>
          )}
          <RecoveryKey isSet={has_key} />
        </>
      )}
    </Loaded>
  );
}
