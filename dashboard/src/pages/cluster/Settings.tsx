// Cluster-wide settings: failover, removal of dead members, the CA and backups.

import { useState } from "react";
import { api, unwrap, useAction, useApi } from "~/api";
import { formatDuration } from "~/lib/format";
import {
  Button,
  Card,
  CheckboxField,
  ConfirmDialog,
  FormDialog,
  Loaded,
  NumberField,
  Properties,
  StateBadge,
  TextField,
} from "~/ui";

function HighAvailability() {
  const query = useApi("/api/v1/ha");
  const [reason, setReason] = useState<string>();
  const arm = useAction(() => unwrap(api.POST("/api/v1/ha/arm")));
  const armed = query.data?.armed;
  return (
    <Card
      title="High availability"
      description="Restarts protected VMs on other hosts when their host is lost."
      actions={
        query.data && (
          <Button
            needs={["write", "ha"]}
            busy={arm.isPending}
            onClick={() => (armed ? setReason("") : arm.mutate())}
          >
            {armed ? "Disarm" : "Arm"}
          </Button>
        )
      }
    >
      <Loaded query={query}>
        {(ha) => (
          <div className="row">
            <StateBadge state={armed ? "armed" : "disarmed"} tone={armed ? "ok" : "warn"} />
            {ha.reason}
          </div>
        )}
      </Loaded>
      {reason !== undefined && (
        <FormDialog
          title="Disarm high availability"
          submitLabel="Disarm"
          danger
          onSubmit={() => unwrap(api.POST("/api/v1/ha/disarm", { body: { reason } }))}
          onClose={() => setReason(undefined)}
        >
          <p>Until you arm it again, VMs do not fail over and hosts do not self-fence.</p>
          <TextField label="Reason" name="/reason" required value={reason} onChange={setReason} />
        </FormDialog>
      )}
    </Card>
  );
}

function Autopilot() {
  const query = useApi("/api/v1/cluster/autopilot");
  const [minutes, setMinutes] = useState<number>();
  const afterMs = query.data?.remove_dead_after_ms;
  const save = () =>
    unwrap(
      api.PUT("/api/v1/cluster/autopilot", {
        body: { remove_dead_after_ms: minutes ? minutes * 60_000 : null },
      }),
    );
  return (
    <Card
      title="Autopilot"
      actions={
        query.data && (
          <Button
            needs={["write", "members"]}
            onClick={() => setMinutes(afterMs ? afterMs / 60_000 : Number.NaN)}
          >
            Edit
          </Button>
        )
      }
    >
      <Loaded query={query}>
        {() => (
          <p>
            Unreachable members are{" "}
            {afterMs ? `removed after ${formatDuration(afterMs)}` : "never removed automatically"}.
          </p>
        )}
      </Loaded>
      {minutes !== undefined && (
        <FormDialog
          title="Edit autopilot"
          submitLabel="Save"
          onSubmit={save}
          onClose={() => setMinutes(undefined)}
        >
          <NumberField
            label="Remove unreachable members after (minutes)"
            name="/remove_dead_after_ms"
            placeholder="Never"
            min={1}
            value={minutes}
            onChange={setMinutes}
          />
        </FormDialog>
      )}
    </Card>
  );
}

function CertificateAuthority() {
  const query = useApi("/api/v1/cluster/ca");
  const [strict, setStrict] = useState<boolean>();
  return (
    <Card
      title="Certificate authority"
      actions={
        <Button needs={["write", "keys"]} onClick={() => setStrict(false)}>
          Rotate
        </Button>
      }
    >
      <Loaded query={query}>
        {(ca) => (
          <Properties
            items={[
              ["Generation", ca.generation],
              ["Rotation phase", ca.phase],
              ca.waiting_for.length > 0 && ["Waiting for", ca.waiting_for.join(", ")],
              ca.absent_hosts.length > 0 && ["Absent hosts", ca.absent_hosts.join(", ")],
              [
                "Certificate",
                <a
                  key="download"
                  download="novacron-ca.pem"
                  href={`data:application/x-pem-file,${encodeURIComponent(ca.ca_pem)}`}
                >
                  Download
                </a>,
              ],
            ]}
          />
        )}
      </Loaded>
      {strict !== undefined && (
        <ConfirmDialog
          title="Rotate the certificate authority"
          confirmLabel="Rotate"
          typed="rotate"
          onConfirm={() => unwrap(api.POST("/api/v1/cluster/rotate-ca", { body: { strict } }))}
          onClose={() => setStrict(undefined)}
        >
          <p>
            Members and hosts get new certificates, and all join tokens are deleted. Browsers that
            trust the current CA must then trust the new one.
          </p>
          <CheckboxField
            label="Require a rejoin token from hosts that miss the rotation"
            hint="Use this if the CA key was stolen."
            value={strict}
            onChange={setStrict}
          />
        </ConfirmDialog>
      )}
    </Card>
  );
}

/** Shows one card for each setting. */
export function Settings() {
  return (
    <div className="grid-2">
      <HighAvailability />
      <Autopilot />
      <CertificateAuthority />
      <Card title="Backup">
        <p>
          Run <code>novacron cluster backup</code>. A backup contains the CA's private key, so the
          CLI encrypts it while downloading.
        </p>
      </Card>
    </div>
  );
}
