//! Real guests on each type of managed network: DHCP, DNS, ping, TCP, migration, repair and reboot.

mod long {
    use std::fs;
    use std::process::Command;
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_agent::network::config::NetworkConfig;
    use novacron_agent::network::service;
    use novacron_tests::lab::binaries::Binaries;
    use novacron_tests::lab::guest::{self, Guest};
    use novacron_tests::lab::hypervisor::{self, Driver};
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, process};
    use novacron_tests::wait;
    use serde_json::json;

    const LIMIT: Duration = Duration::from_secs(120);
    /// Moves a host's address to a bridge, as an administrator would have done.
    const BRIDGE_UPLINK: &str = "ip link add br0 up type bridge; ip link set eth0 master br0
        ip address flush dev eth0; ip address add 10.77.0.10$number/24 dev br0";

    fn with_hosts(name: &str, test: fn(&mut Lab) -> Result<()>) -> Result<()> {
        let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            lab.start_network_services()?;
            lab.fleet().import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
            test(lab)
        })
    }

    fn cli(lab: &Lab, line: &str) -> Result<String> {
        lab.cli().run(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Creates a VM on each given host, and checks that DHCP gives it its assigned address.
    fn create_vms(lab: &Lab, network: &str, vms: &[(&str, u8)]) -> Result<()> {
        for (vm, host) in vms {
            cli(lab, &format!("host cordon h{}", 3 - host))?;
            cli(lab, &format!("vm create {vm} --image tiny --memory 128MiB --network {network}"))?;
            cli(lab, &format!("host uncordon h{}", 3 - host))?;
        }
        let assigned = cli(lab, &format!("network addresses {network}"))?;
        for (vm, _) in vms {
            let leased = lab.fleet().wait_address(vm, LIMIT)?.to_string();
            let has = |line: &str, word: &str| line.split([' ', ',']).any(|it| it == word);
            ensure!(assigned.lines().any(|it| has(it, vm) && has(it, &leased)), "{assigned}");
        }
        Ok(())
    }

    fn eventually(lab: &Lab, vm: &str, script: &str) -> Result<()> {
        wait::for_true(script, LIMIT, || lab.guest_shell(vm, script).map(|_| true))
    }

    /// Checks DNS, a ping that fills the MTU, and TCP.
    fn expect_reach(lab: &Lab, from: &str, to: &str) -> Result<()> {
        let size = "$(($(cat /sys/class/net/eth0/mtu) - 28))";
        let script = format!("ping -c 1 -W 2 -s {size} {to}; echo hi | nc -w 5 {to} 7 | grep hi");
        eventually(lab, from, &script)
    }

    /// Migrates `b` to the host of `a` and back, while one TCP connection between them stays open.
    fn expect_connection_survives_migration(lab: &Lab) -> Result<()> {
        lab.guest_shell("a", "echo first >/sent; tail -f /sent | nc b 7 >/echoed &")?;
        eventually(lab, "a", "grep first /echoed")?;
        for host in ["h1", "h2"] {
            cli(lab, &format!("vm migrate b --to {host}"))?;
            lab.guest_shell("a", &format!("echo {host} >>/sent"))?;
            eventually(lab, "a", &format!("grep {host} /echoed"))?;
            expect_reach(lab, "b", "a")?;
            wait::for_true("the migration to end", LIMIT, || {
                Ok(lab.fleet().vm("b")?.migration.is_none())
            })?;
        }
        Ok(())
    }

    #[test]
    fn an_overlay_connects_hosts_across_migration_and_damage() -> Result<()> {
        with_hosts("overlay", |lab| {
            cli(lab, "network create apps --vxlan --nat --subnet 10.2.0.0/24 --subnet fd02::/64")?;
            create_vms(lab, "apps", &[("a", 1), ("b", 2)])?;
            expect_reach(lab, "a", "b")?;
            // busybox has no DHCPv6 client, so each guest looks up its own address. The route comes
            // from a router advertisement.
            let own = "ip address add $(nslookup $NAME | grep -o 'fd02.*')/128 dev eth0";
            for vm in ["a", "b"] {
                lab.guest_shell(vm, &format!("NAME={vm}; {own}"))?;
            }
            eventually(lab, "a", "ping -6 -c 1 -W 2 b")?;
            expect_connection_survives_migration(lab)?;

            let pids = lab.hosts[0].data().join("network/*.pid");
            let damage = "nft flush ruleset; ip link delete group 20035";
            lab.hosts[0].space.shell(&format!("kill $(cat {}); {damage}", pids.display()))?;
            expect_reach(lab, "a", "b")?;
            eventually(lab, "a", "ping -c 1 -W 2 10.77.0.11")
        })
    }

    #[test]
    fn guests_share_the_management_subnet_on_an_existing_bridge() -> Result<()> {
        with_hosts("bridged", |lab| {
            for host in &lab.hosts {
                host.space.shell(&format!("number={}; {BRIDGE_UPLINK}", host.number))?;
            }
            let subnet = "--subnet 10.77.0.0/24 --exclude 10.77.0.1-10.77.0.199";
            cli(lab, &format!("network create lan --bridge br0 {subnet}"))?;
            create_vms(lab, "lan", &[("a", 1), ("b", 2)])?;
            expect_reach(lab, "a", "b")?;
            eventually(lab, "a", "ping -c 1 -W 2 10.77.0.11")?;
            expect_connection_survives_migration(lab)
        })
    }

    #[test]
    fn the_default_network_forwards_ports_and_returns_after_an_offline_reboot() -> Result<()> {
        with_hosts("nat", |lab| {
            create_vms(lab, "default", &[("a", 1), ("b", 2), ("c", 1)])?;
            expect_reach(lab, "a", "c")?;
            eventually(lab, "b", "ping -c 1 -W 2 10.77.0.11")?;
            cli(lab, "network forward default 7007 b:7")?;
            eventually(lab, "a", "echo hi | nc -w 5 10.77.0.102 7007 | grep hi")?;
            cli(lab, "network forward default 7412 a:7 --udp")?;
            wait::for_true("the host to keep the agent's port", LIMIT, || {
                Ok(cli(lab, "network show default")?.contains("udp port 7412: the host uses it"))
            })?;
            reboot_offline(lab)
        })
    }

    fn reboot_offline(lab: &mut Lab) -> Result<()> {
        let fleet = lab.fleet();
        let (uuid, address) = (fleet.vm("b")?.meta.id.to_string(), fleet.wait_address("b", LIMIT)?);
        lab.network.cut(2)?;
        let host = &mut lab.hosts[1];

        // The service restores networks and rules on its own.
        host.power_off()?;
        host.network.start()?;
        let restored = format!(
            "ip link show up type bridge | grep ncb; nft list ruleset | grep 'dport 7007'
            nft list table bridge novacron_filter | grep -F {address}"
        );
        wait::for_true("the network", LIMIT, || host.space.shell(&restored).map(|_| true))?;

        // The agent starts no VM until the service has confirmed its rules.
        host.network.kill()?;
        host.start_libvirtd()?;
        host.agent.start()?;
        let (program, data) = (lab.binaries.cli.display(), host.data().display());
        let list = format!("{program} --local={data}/local.sock vm list -o json");
        wait::for_true("the VM to wait", LIMIT, || {
            Ok(host.space.shell(&list)?.contains("cannot set up network default"))
        })?;
        ensure!(hypervisor::copies(&uuid)? == 0, "the VM started without the network service");
        host.network.start()?;
        let served = format!("ip address | grep -F {address}/; nslookup b | grep -F {address}");
        wait::for_true("DHCP and DNS", LIMIT, || host.guest_shell(&uuid, &served).map(|_| true))
    }

    #[test]
    fn a_vlan_connects_guests_through_a_switch_that_needs_its_tag() -> Result<()> {
        testing::as_root(CpuLoad::High, || {
            let (binaries, dir) = (Binaries::obtain()?, tempfile::tempdir()?);
            Guest::obtain(&binaries.guest_cache())?;
            for host in 1..=2 {
                let saved = dir.path().join(format!("root/h{host}")).join(service::DIR);
                fs::create_dir_all(&saved)?;
                fs::write(saved.join(service::SAVED_CONFIG), serde_json::to_vec(&on_vlan(host)?)?)?;
            }
            let mut run = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lab/vlan.sh"));
            run.arg(&binaries.agent).arg(binaries.guest_cache()).current_dir(&dir);
            let output = process::output(&mut run)?;
            ensure!(output.contains("10.12.0.1") && output.contains("10.12.0.2"), "{output}");
            Ok(())
        })
    }

    /// Returns the configuration of host 1 or 2, which runs `vm1` or `vm2`.
    fn on_vlan(host: u8) -> Result<NetworkConfig> {
        let (id, other) = ("00000000-0000-4000-8000-000000000001", 3 - host);
        let networks = json!([{
            "id": id, "number": 1, "name": "tagged", "mtu": 1500,
            "link": { "type": "vlan", "uplink": "trunk", "vlan": 12 },
            "subnets": [{ "cidr": "10.12.0.0/24", "server": "10.12.0.254" }],
            "dhcp": true, "dns_servers": [], "domain": "internal",
            "remote_ports": [{
                "vm": format!("vm{other}"), "project": "default",
                "mac": format!("52:54:00:00:00:0{other}"), "addresses": [format!("10.12.0.{other}")],
            }],
        }]);
        let ports = json!([{
            "vm": id, "name": format!("vm{host}"), "project": "default", "allow_spoofing": false,
            "port": {
                "slot": 0, "network": id, "network_name": "tagged", "number": 1, "mtu": 1500,
                "mac": format!("52:54:00:00:00:0{host}"), "addresses": [format!("10.12.0.{host}")],
            },
        }]);
        let (networks, ports) = (serde_json::from_value(networks)?, serde_json::from_value(ports)?);
        Ok(NetworkConfig { networks, ports, ..NetworkConfig::default() })
    }
}
