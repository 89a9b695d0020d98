//! VLAN tagging on real Open vSwitch: a guest's NICs keep their VLANs across migration.

use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::Plan;
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::wait;

const VM: &str = "tagged";
const LIMIT: Duration = Duration::from_secs(240);

/// Spec of a VM that pings each host through three NICs.
///
/// Host N has three addresses:
/// - 10.0.12.N in VLAN 12 of the bridge `trunk`
/// - 10.0.13.N in VLAN 13 of the same bridge, reached through the libvirt network `lan`
/// - 10.0.14.N on its default bridge, which has a different name on each host
const SPEC: &str = r#"
name = "tagged"
image = "tiny"
memory = "128MiB"
networks = [{ bridge = "trunk", vlan = 12 }, { libvirt_network = "lan", vlan = 13 }, {}]

[cloud_init]
user_data = '''
#!/bin/sh
rm /bin/agent
for it in failover net_failover virtio_net; do insmod /lib/$it.ko; done
for nic in 0 1 2; do ip address add 10.0.$((12 + nic)).9/24 dev eth$nic; ip link set eth$nic up; done
for host in 1 2; do
    (
        for net in 12 13 14; do until ping -c 1 -W 1 10.0.$net.$host >/dev/null; do sleep 0.1; done; done
        echo FOUND h$host
    ) &
done
'''
"#;

/// Starts Open vSwitch with the userspace datapath, which needs no kernel module.
const SWITCH: &str = r#"
export OVS_DBDIR=/run/openvswitch
mkdir $OVS_DBDIR
ovsdb-tool create
ovsdb-server --remote=punix:/run/openvswitch/db.sock --detach
ovs-vsctl --no-wait init
ovs-vswitchd --detach
for it in trunk own$number; do ovs-vsctl -t 30 add-br $it -- set bridge $it datapath_type=netdev; done
port() {
    ovs-vsctl -t 30 add-port $1 port$2 $3 -- set interface port$2 type=internal
    ip address add 10.0.$2.$number/24 dev port$2
    ip link set port$2 up
}
port trunk 12 tag=12
port trunk 13 tag=13
port own$number 14
virsh -c qemu:///system net-define /dev/stdin <<END
<network><name>lan</name><forward mode='bridge'/><bridge name='trunk'/><virtualport type='openvswitch'/></network>
END
"#;

fn configure_host(fleet: &Fleet, host: &mut Host) -> Result<()> {
    host.space.show_own_interfaces()?;
    host.space.shell(&format!("number={}{SWITCH}", host.number))?;
    host.configure(&format!("bridge = 'own{}'", host.number))?;
    wait::for_true("the host to report that its bridges cannot be listed", LIMIT, || {
        Ok(fleet.host(&host.name())?.networks.is_none())
    })
}

mod long {
    use super::*;

    #[test]
    fn a_guest_stays_in_its_vlans_when_it_migrates() -> Result<()> {
        let plan = Plan { name: "vlan".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let fleet = lab.fleet();
            lab.hosts.iter_mut().try_for_each(|host| configure_host(&fleet, host))?;
            fleet.import_with_disk("tiny", &lab.guest, "")?;
            let found = |host: &str, times: usize| {
                wait::for_true(
                    &format!("the guest to reach {host} through each NIC"),
                    LIMIT,
                    || Ok(fleet.console(VM)?.matches(&format!("FOUND {host}")).count() == times),
                )
            };

            fleet.cli.run(&["host", "cordon", "h2"])?;
            lab.create_vm(SPEC)?;
            found("h1", 1)?;
            // The guest has no guest agent and no DHCP lease.
            wait::for_true("an address from the host's ARP table", LIMIT, || {
                Ok(fleet.vm(VM)?.addresses.iter().any(|it| it.to_string().starts_with("10.0.1")))
            })?;
            fleet.cli.run(&["host", "uncordon", "h2"])?;
            fleet.cli.run(&["vm", "migrate", VM])?;
            found("h2", 1)?;
            // Also check the VLANs after a restart, which uses libvirt's persistent domain XML.
            // Migration transfers that XML separately from the live XML.
            fleet.cli.run(&["vm", "restart", VM, "--force"])?;
            found("h2", 2)?;

            fleet.cli.run(&["vm", "delete", VM])?;
            for host in &lab.hosts {
                wait::for_true("its ports to be gone", LIMIT, || {
                    Ok(!host.space.shell("ovs-vsctl show")?.contains("vnet"))
                })?;
            }
            Ok(())
        })
    }
}
