// Says in plain words which failures a site would survive now.

import type { Schema } from "~/api";
import { formatNumber, plural } from "~/lib/format";
import type { Tone } from "~/lib/toast";

type SiteStatus = Schema<"SiteStatus">;

/** The answer to "would the site survive this?". */
export interface SurvivalAnswer {
  label: string;
  tone: Tone;
}

/** What would happen after one failure. */
export interface FailureOutcome extends SurvivalAnswer {
  failure: string;
  text: string;
}

const YES: SurvivalAnswer = { label: "Yes", tone: "ok" };
const NO: SurvivalAnswer = { label: "No", tone: "warn" };
const NO_HA_VMS: SurvivalAnswer = { label: "No HA VMs", tone: "neutral" };

const TOLERANCES: Record<Schema<"HostLossTolerance">, SurvivalAnswer> = {
  no: NO,
  "with-uplink": { label: "Yes, with the uplink", tone: "ok" },
  "with-uplink-or-bmc": { label: "Yes, with the uplink or its BMC", tone: "ok" },
  always: YES,
  "no-ha-vms": NO_HA_VMS,
};

/** Whether the site survives the loss of a host. The last report of a silent site proves nothing. */
export function hostLossAnswer(status: SiteStatus): SurvivalAnswer {
  if (status.health === "unreachable") return { label: "Unknown", tone: "neutral" };
  return TOLERANCES[status.survives_host_loss];
}

type Outcome = Omit<FailureOutcome, "failure">;

/** Returns the outcomes of a host's failure with the uplink up, and with it down. */
function hostLoss(status: SiteStatus): [Outcome, Outcome] {
  const others = status.vms > status.ha_vms ? " VMs without HA wait for their host." : "";
  const restart = { ...YES, text: `Its HA VMs restart on another host.${others}` };
  switch (status.survives_host_loss) {
    case "no-ha-vms": {
      const wait = { ...NO_HA_VMS, text: "Its VMs stay off until the host returns." };
      return [wait, wait];
    }
    case "no": {
      const share = `${formatNumber(status.unprotected_vms)} of ${plural(status.ha_vms, "HA VM")}`;
      return [
        { ...NO, text: `${share} would not restart without help.${others}` },
        { ...NO, text: "Not all HA VMs would restart, even with the uplink." },
      ];
    }
    case "with-uplink": {
      const text =
        status.host_count === 2
          ? "Two hosts need the control plane as their witness. The failed host's VMs stay off " +
            "until it returns or a person confirms that it is off, even after the uplink returns."
          : "Some HA VMs need the control plane to fail over, and would stay off.";
      return [restart, { ...NO, text }];
    }
    case "with-uplink-or-bmc": {
      const text =
        "The other host restarts its HA VMs once its BMC says that it is off. If it hangs, or its " +
        "BMC has lost power too, they stay off until a person confirms that it is off.";
      return [restart, { label: "Only if it is off", tone: "warn", text }];
    }
    case "always":
      return [restart, { ...YES, text: "The other hosts restart its HA VMs by themselves." }];
  }
}

/** Lists failures with their outcomes. It is empty if no host reports on the site. */
export function failureOutcomes(status: SiteStatus): FailureOutcome[] {
  if (status.connected === 0) return [];
  const [withUplink, withoutUplink] = hostLoss(status);
  return [
    {
      failure: "The uplink fails",
      ...YES,
      text: "The VMs keep running, except those that are set to stop when their host is disconnected.",
    },
    { failure: "One host fails", ...withUplink },
    { failure: "The uplink fails, and later one host", ...withoutUplink },
  ];
}

/** Says what would become of a VM if its host failed now. */
export function vmFailover(vm: Schema<"VmView">): string {
  if (vm.unprotected) return `Unprotected: ${vm.unprotected}`;
  if ((vm.spec.ha ?? "none") === "none") return "Waits for the host";
  if (vm.target !== "running") return "Is not started";
  if (!vm.host) return "Has no host now";
  return vm.standby ? `Restarts on ${vm.standby}` : "Restarts if the uplink is up";
}
