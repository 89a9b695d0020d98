//! Counts the bytes that a new image costs a site of three real hosts, each with a VM of that image.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::network::member_address;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::shop::{SITE, Shop};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use serde_json::json;

use crate::fleet::ClusterBench;

const IMAGE_BYTES: u64 = 256 << 20;
/// One extent of this size in every fifty changes. That touches a third of the image's chunks.
const EXTENT_BYTES: usize = 64 << 10;
const TEMPLATE: &str = "{% for rack in ['r1', 'r2', 'r3'] %}
---
kind: vm
name: {{ site.name }}-{{ rack }}
spec: {image: {{ vars.image }}, memory: 64MiB, stop_timeout: 1s, host_labels: {rack: {{ rack }} }}
{% endfor %}";

pub(super) fn measure(bench: &mut ClusterBench) -> Result<()> {
    let mut lab = Lab::lay_out(Plan {
        name: "benchroll".to_owned(),
        members: 1,
        hosts: 3,
        driver: Driver::Qemu,
    })?;
    let shop = Shop::create(&lab, &[1, 2, 3])?;
    shop.meter_uplink()?;
    lab.hosts.iter().try_for_each(|host| host.set_site(SITE))?;
    lab.start()?;
    let (cli, dir) = (lab.cli(), lab.dir().join("shop"));
    let (path, mut random) = (dir.display(), File::open("/dev/urandom")?);
    fs::create_dir(&dir)?;
    fs::write(dir.join("vms.yaml.j2"), TEMPLATE)?;
    let mut disk = File::create(dir.join("disk.raw"))?;
    io::copy(&mut (&random).take(IMAGE_BYTES), &mut disk)?;
    cli.run_line(&format!("image import old --disk {path}/disk.raw --raw"))?;
    let mut extent = vec![0; EXTENT_BYTES];
    for offset in (0..IMAGE_BYTES).step_by(50 * EXTENT_BYTES) {
        random.read_exact(&mut extent)?;
        disk.write_all_at(&extent, offset)?;
    }
    cli.run_line(&format!("image import new --disk {path}/disk.raw --raw"))?;
    cli.run_line(&format!(
        "blueprint create shop --templates {path} --var image=old --observe 0s"
    ))?;
    cli.run_line("blueprint wait shop")?;

    let before = shop.uplink_bytes()?;
    cli.run_line("blueprint edit shop --var image=new")?;
    cli.run_line("blueprint wait shop")?;
    let between = shop.uplink_bytes()?;

    let serve =
        ["busybox", "httpd", "-f", "-p", "8080", "-h", &path.to_string()].map(str::to_owned);
    let mut server = Daemon::new(
        "httpd",
        [lab.network.net.entry(), serve.into()].concat(),
        &dir.join("httpd.log"),
    );
    server.start()?;
    let download = format!("busybox wget -qO /dev/null http://{}:8080/disk.raw", member_address(1));
    for host in &lab.hosts {
        wait::for_true("a download", Duration::from_secs(60), || {
            host.space.shell(&download).map(|_| true)
        })?;
    }
    let (ours, plain) = ((between - before) as f64, (shop.uplink_bytes()? - between) as f64);
    server.kill()?;
    let case = json!({ "name": "2 % changed", "hosts": 3, "image_bytes": IMAGE_BYTES });
    bench.section("download", case.clone()).add("uplink_bytes", plain, "B");
    bench.section("novacron", case).add_with_goal("uplink_bytes", ours, "B", plain / 50.0);
    lab.take_down()
}
