//! Bridges on a host's NIC, and separate networks for transfers. Bonds and VLANs are tested on stock hosts.

mod long {
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_tests::lab::guest;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(120);
    /// The administrator's configuration, with a spare NIC and one that DHCP has configured.
    const OWN_SETUP: &str = "
        ip address add 10.77.0.201/24 broadcast + dev eth0; ip address add fd77::1/64 dev eth0 nodad
        ip route add 10.88.0.0/16 via 10.77.0.11 metric 7; ip route add default via 10.77.0.11 table 9
        ip route add fd88::/32 via fd77::2
        ip link add spare type veth peer name leased; ip link set spare up; ip link set leased up
        ip address add 10.99.0.2/24 dev leased valid_lft 3600 preferred_lft 3600";
    const SNAPSHOT: &str = "(ip -brief address show scope global; ip route show table all) |
        grep -v 'fe80\\|ff00\\|10.99\\|10.77.0.255\\|^ncb\\|dev ncb' | sed 's/ linkdown//' | sort";

    fn cli(lab: &Lab, line: &str) -> Result<String> {
        lab.cli().run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn expect_refusal(lab: &Lab, line: &str, reason: &str) -> Result<()> {
        let outcome = format!("{:?}", cli(lab, line));
        ensure!(outcome.starts_with("Err") && outcome.contains(reason), "{line}: {outcome}");
        Ok(())
    }

    fn start(lab: &mut Lab) -> Result<()> {
        lab.start_network_services()?;
        (1..=lab.hosts.len()).try_for_each(|n| {
            wait::for_true("the interfaces", LIMIT, || {
                Ok(cli(lab, &format!("host interface list h{n}"))?.contains("eth0"))
            })
        })
    }

    #[test]
    fn bridge_takes_the_addresses_of_its_nic_and_gives_them_back() -> Result<()> {
        let plan =
            Plan { name: "hostbridge".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            lab.hosts[0].space.shell(OWN_SETUP)?;
            start(lab)?;
            let shell = |script| lab.hosts[0].space.shell(script);
            let before = shell(SNAPSHOT)?;
            for (options, reason) in [
                ("br0 --bridge eno9", "the host has no interface eno9"),
                ("br0 --bridge leased", "leased has its address from DHCP"),
                ("br0 --bridge spare --address 10.77.0.201/24", "on eth0 already"),
                // Its subnet is smaller than the host's, and contains the member.
                ("br0 --bridge spare --address 10.77.0.1/27", "rolled back"),
            ] {
                expect_refusal(lab, &format!("host interface configure h1 {options}"), reason)?;
            }
            let list = cli(lab, "host interface list h1")?;
            ensure!(list.contains("failed: the change was rolled back"));
            ensure!(list.lines().any(|it| it.starts_with("br0") && it.ends_with("pending")));
            cli(lab, "host interface delete h1 br0")?;
            expect_refusal(
                lab,
                "host interface configure h1 spare --bridge",
                "does not belong to NovaCron",
            )?;
            cli(lab, "host interface delete h1 spare")?;
            ensure!(shell(SNAPSHOT)? == before);

            cli(lab, "host interface configure h1 br0 --bridge eth0")?;
            let bridged = shell(SNAPSHOT)?;
            ensure!(
                bridged.matches("dev br0").count() == before.matches("dev eth0").count(),
                "{bridged}"
            );
            // `ifup` after the service has started.
            shell("ip address add 10.66.0.1/24 dev eth0")?;
            wait::for_true("the repair", LIMIT, || {
                Ok(!shell("ip address show eth0")?.contains("10.66"))
            })?;
            shell("ip address delete 10.66.0.1/24 dev br0")?;

            cli(lab, "network create lan --bridge br0")?;
            expect_refusal(lab, "host interface delete h1 br0", "network lan uses it")?;
            cli(lab, "network delete lan")?;
            ensure!(cli(lab, "host interface list h1")?.contains("br0"));
            cli(lab, "host interface delete h1 br0")?;
            wait::for_true("the original configuration", LIMIT, || {
                let after = shell(SNAPSHOT)?;
                ensure!(after == before, "before:\n{before}\nafter:\n{after}");
                Ok(true)
            })
        })
    }

    #[test]
    fn migration_and_replication_use_their_own_networks() -> Result<()> {
        let plan =
            Plan { name: "transfers".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            start(lab)?;
            lab.fleet().import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
            cli(
                lab,
                "site create default --migration-network 10.1.0.0/24 --replication-network 10.2.0.0/24",
            )?;
            for n in [1, 2] {
                let addresses = format!("--address 10.1.0.{n}/24 --address 10.2.0.{n}/24");
                cli(lab, &format!("host interface configure h{n} br0 --bridge eth0 {addresses}"))?;
            }
            expect_refusal(
                lab,
                "host interface configure h2 br0 --bridge eth0 --address 10.1.0.1/24",
                "has that address",
            )?;
            let h1 = &lab.hosts[0].space;
            h1.shell(
                "nft 'table ip transfers { counter net1 {}; counter net2 {}; chain out { type filter hook output priority 0;
                    ip daddr 10.1.0.2 counter name net1; ip daddr 10.2.0.2 counter name net2; }; }'",
            )?;
            let sent = |network: u8| -> Result<u64> {
                let script =
                    format!("nft list counter ip transfers net{network} | sed -n 's/.* bytes //p'");
                Ok(h1.shell(&script)?.trim().parse()?)
            };
            cli(lab, "host cordon h2")?;
            cli(lab, "vm create db --image tiny --memory 128MiB --replicate 1m")?;
            cli(lab, "host uncordon h2")?;
            wait::for_true("replication", LIMIT, || Ok(sent(2)? > 0))?;
            ensure!(sent(1)? == 0);
            lab.guest_shell("db", "true")?;
            cli(lab, "vm migrate db --to h2")?;
            ensure!(sent(1)? > 1 << 20);
            Ok(())
        })
    }
}
