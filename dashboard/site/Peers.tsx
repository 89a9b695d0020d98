// The other hosts of the site, and the takeover from one that is off.

import { useState } from "react";
import { Badge, Button, Card, ConfirmDialog, Notice, Properties, Section, toast } from "~/ui";
import { type LocalPeer, type LocalSite, takeOver } from "./agent";

function TakeoverDialog({ peer, onClose }: { peer: LocalPeer; onClose: () => void }) {
  async function confirm() {
    const vms = await takeOver(peer);
    if (vms.length > 0) toast(`This host is starting ${vms.join(", ")}`);
    else toast(`${peer.name} is confirmed down, and this host's VMs no longer wait for it`);
  }
  return (
    <ConfirmDialog
      title={`Take over from ${peer.name}`}
      confirmLabel={`${peer.name} is off: take over`}
      typed={peer.name}
      onConfirm={confirm}
      onClose={onClose}
    >
      <Notice tone="warn" title={`First check that ${peer.name} is off, or unplug its power`}>
        This host cannot tell a failed host from a broken network cable. If {peer.name} is still
        running, its VMs will run twice, what its copies write is set aside, and shared disks can be
        damaged.
      </Notice>
      <p>
        Unless its disks are shared, a VM restarts from its latest replica or backup, or from its
        image. It lacks the changes made since.
      </p>
    </ConfirmDialog>
  );
}

/** Lists the other hosts. This host knows only those of their VMs that it would take over. */
export function Peers({ site }: { site: LocalSite }) {
  const [lost, setLost] = useState<LocalPeer>();
  if (site.peers.length === 0) return null;
  const state = (peer: LocalPeer) => {
    if (peer.is_answering) return <Badge tone="ok">answers</Badge>;
    if (peer.is_confirmed_down) return <Badge tone="warn">confirmed down</Badge>;
    return site.asks_peers ? <Badge tone="warn">does not answer</Badge> : <Badge>not asked</Badge>;
  };
  // Even without VMs to start, the first takeover ends this host's wait for the peer.
  const mayTakeOver = (peer: LocalPeer) =>
    site.asks_peers &&
    !peer.is_answering &&
    (!peer.is_confirmed_down || peer.standby_vms.length > 0);
  const skipped = (peer: LocalPeer) =>
    peer.skipped_vms.map((vm) => <div key={vm.name}>{`${vm.name}: ${vm.reason}`}</div>);
  return (
    <Section title="Other hosts" description="To control a host's VMs, open that host's page.">
      <div className="grid">
        {site.peers.map((peer) => (
          <Card
            key={peer.name}
            title={peer.name}
            actions={
              mayTakeOver(peer) && (
                <Button variant="danger" onClick={() => setLost(peer)}>
                  {peer.name} is off: take over
                </Button>
              )
            }
          >
            <Properties
              items={[
                ["State", state(peer)],
                ["Address", peer.address],
                ["VMs to take over", peer.standby_vms.join(", ")],
                peer.skipped_vms.length > 0 && ["Would not fail over", skipped(peer)],
              ]}
            />
          </Card>
        ))}
      </div>
      {lost && <TakeoverDialog peer={lost} onClose={() => setLost(undefined)} />}
    </Section>
  );
}
