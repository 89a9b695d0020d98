//! Port forwards with running flows, local clients and several NICs, and a subnet that grows.

mod long {
    use std::time::Duration;

    use anyhow::Result;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Lab, Plan, guest};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(40);
    const HOST: &str = "10.77.0.101";
    /// Prints how many datagrams a guest has received for closed ports.
    const DATAGRAMS: &str = "awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp";

    fn eventually(what: &str, attempt: impl Fn() -> Result<String>) -> Result<()> {
        wait::for_true(what, LIMIT, || attempt().map(|_| true))
    }

    fn echo(address: &str, port: u16) -> String {
        format!("echo hi | busybox nc -w 2 {address} {port} | grep hi")
    }

    #[test]
    fn forwards_serve_every_client_and_follow_changes() -> Result<()> {
        let plan = Plan { name: "forward".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            lab.start_network_services()?;
            lab.fleet().import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
            let cli = lab.cli();
            cli.run_line("host cordon h2")?;
            cli.run_line("network create front --nat --subnet 10.2.1.0/24")?;
            cli.run_line("network create back --nat --subnet 10.3.0.0/24")?;
            for (vm, more) in [("a", ""), ("b", "--network back --label role=b")] {
                cli.run_line(
                    format!("vm create {vm} --image tiny --memory 128MiB --network front {more}")
                        .trim(),
                )?;
                lab.fleet().wait_address(vm, LIMIT * 3)?;
            }
            let results =
                [udp_flow_follows, local_guests_connect, subnet_grows, second_nic_answers]
                    .map(|it| it(lab));
            assert!(results.iter().all(Result::is_ok), "{results:#?}");
            Ok(())
        })
    }

    fn udp_flow_follows(lab: &Lab) -> Result<()> {
        // The flow begins before its forward exists. Each datagram has the same source port.
        let send = format!(
            "python3 -c \"import socket; s = socket.socket(type=socket.SOCK_DGRAM); \
             s.bind(('', 5000)); s.sendto(b'x', ('{HOST}', 5140))\""
        );
        for vm in ["a", "b"] {
            let before = lab.guest_shell(vm, DATAGRAMS)?;
            lab.hosts[1].space.shell(&send)?;
            lab.cli().run_line(&format!("network forward front 5140 {vm}:514 --udp"))?;
            wait::for_true("the flow to follow", LIMIT, || {
                lab.hosts[1].space.shell(&send)?;
                Ok(lab.guest_shell(vm, DATAGRAMS)? != before)
            })?;
            lab.cli().run_line("network forward front 5140 --udp --remove")?;
        }
        Ok(())
    }

    fn local_guests_connect(lab: &Lab) -> Result<()> {
        let connect = |vm| eventually("a local client", || lab.guest_shell(vm, &echo(HOST, 7007)));
        lab.cli().run_line("network forward front 7007 a:7")?;
        connect("b")?;
        lab.guest_shell("b", &format!("! {}", echo("10.2.1.1", 7007)))?;
        // Stock hosts do not load br_netfilter.
        let br_netfilter = |value| {
            lab.hosts[0]
                .space
                .shell(&format!("sysctl -e net.bridge.bridge-nf-call-iptables={value}"))
        };
        br_netfilter(0)?;
        connect("b").and(connect("a")).and(br_netfilter(1).map(drop))
    }

    fn subnet_grows(lab: &Lab) -> Result<()> {
        lab.cli().run_line("network edit front --subnet 10.2.0.0/22")?;
        lab.cli().run_line("vm create c --image tiny --memory 128MiB --network front=10.2.3.9")?;
        lab.fleet().wait_address("c", LIMIT * 3)?;
        lab.guest_shell("a", "ping -c 1 -W 5 10.77.0.11; ip address flush dev eth0; network eth0")?;
        eventually("a new neighbour", || lab.guest_shell("a", &echo("c", 7)))
    }

    fn second_nic_answers(lab: &Lab) -> Result<()> {
        let outside = |script: &str| eventually(script, || lab.hosts[1].space.shell(script));
        lab.guest_shell("b", "network eth1")?;
        lab.cli().run_line("network forward back 7008 b:7")?;
        outside(&echo(HOST, 7008))?;
        // An outside client must not pass for the gateway, which this rule admits.
        lab.cli()
            .run_line("security-group create b --selector role=b --ingress tcp:7@10.3.0.0/24")?;
        outside(&format!("! {}", echo(HOST, 7008)))?;
        lab.cli().run_line("security-group allow b --ingress tcp:7")?;
        outside(&echo(HOST, 7008))
    }
}
