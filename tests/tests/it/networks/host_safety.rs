//! Managed networks that do not fit a host: clear errors, rollback, and no change to the host.

mod long {
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan};
    use novacron_tests::wait;

    /// The longest time for which a change may cut a host off.
    const LIMIT: Duration = Duration::from_secs(60);
    /// The administrator's configuration. The host reaches the member by its default route, so a
    /// subnet that contains the member's address passes the checks and then cuts the host off.
    const OWN_SETUP: &str = "
        echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6
        ip route add default dev eth0; ip route delete 10.77.0.0/24
        ip link add br0 up address 02:00:00:00:00:01 type bridge
        ip link add port0 up master br0 type veth peer name port1; ip link set port1 up
        ip address add 192.168.5.1/24 dev br0
        nft 'table inet own { chain in { type filter hook input priority 0; tcp dport 23 drop; }; }'";
    const SNAPSHOT: &str = "ip address; ip -4 route show table all; ip rule; nft list ruleset";
    const CUTS_OFF: &str = "--nat --subnet 10.77.0.0/27";

    #[test]
    fn bad_networks_are_reported_and_leave_the_host_unchanged() -> Result<()> {
        let plan = Plan { name: "hostsafe".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            lab.hosts[0].space.shell(OWN_SETUP)?;
            wait_host(lab, "test $(ip link | grep -c 'state UP') = 4")?;
            let before = lab.hosts[0].space.shell(SNAPSHOT)?;
            lab.start_network_services()?;
            for (options, error) in [
                ("--vlan 12 --uplink eno9", "the host has no interface eno9"),
                ("--bridge eth0", "interface eth0 is not a Linux bridge"),
                ("--vlan 12 --uplink eth0 --mtu 9000", "interface eth0 allows at most 1500"),
                ("--vxlan --mtu 1500", "allows at most 1450"),
                ("--nat --subnet 192.168.0.0/16", "overlaps the host's route to 192.168.5.0/24"),
                (CUTS_OFF, "rolled back"),
            ] {
                lab.cli().output(&words(&format!("network create bad {options}")))?;
                expect_error_and_delete(lab, error)?;
            }
            rolls_back_without_the_agent(lab)?;

            let good = "network create good --bridge br0 --mtu 1400 --subnet 192.168.5.0/24";
            lab.cli().run(&words(good))?;
            lab.hosts[0].space.shell("ip link show br0 | grep 'mtu 1500'")?;
            for network in ["good", "default"] {
                lab.cli().run(&["network", "delete", network])?;
            }
            wait::for_true("the host's original configuration", LIMIT, || {
                let after = lab.hosts[0].space.shell(SNAPSHOT)?;
                ensure!(after == before, "before:\n{before}\nafter:\n{after}");
                Ok(true)
            })
        })
    }

    fn rolls_back_without_the_agent(lab: &mut Lab) -> Result<()> {
        let line = format!("network create bad {CUTS_OFF}");
        let mut create = lab.cli().command(&words(&line)).spawn()?;
        wait_host(lab, "ip route get 10.77.0.11 | grep ncb")?;
        lab.hosts[0].agent.kill()?;
        wait_host(lab, "ip route get 10.77.0.11 | grep eth0")?;
        lab.hosts[0].agent.start()?;
        create.wait()?;
        expect_error_and_delete(lab, "rolled back")
    }

    fn expect_error_and_delete(lab: &Lab, error: &str) -> Result<()> {
        wait::for_true(error, LIMIT, || {
            let shown = lab.cli().run(&words("network show bad"))?;
            ensure!(shown.contains(error), "{shown}");
            Ok(true)
        })?;
        lab.cli().run(&words("network delete bad")).map(drop)
    }

    fn wait_host(lab: &Lab, script: &str) -> Result<()> {
        wait::for_true(script, LIMIT, || lab.hosts[0].space.shell(script).map(|_| true))
    }

    fn words(line: &str) -> Vec<&str> {
        line.split_whitespace().collect()
    }
}
