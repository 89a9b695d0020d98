//! Compares the combined VM list of a cluster with 20 peers, one of them dead, with a local list.
//!
//! Each cluster is one member process on loopback. The VMs are pending, because there are no hosts.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_api::Page;
use novacron_api::federation::view::FederatedCluster;
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::wait;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::fleet::ClusterBench;
use crate::fleet::cluster::{Cluster, ClusterOptions};
use crate::harness::api::Api;
use crate::harness::progress;
use crate::harness::report::Report;
use crate::harness::samples::{median, ms};

const PEERS: usize = 20;
const VMS_PER_CLUSTER: usize = 100;
const VMS: usize = (PEERS + 1) * VMS_PER_CLUSTER;
const RATIO_MAX: f64 = 2.0;
const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn run(report: &mut Report, binaries: Binaries, rounds: usize) -> Result<()> {
    let bench = ClusterBench::begin(binaries, Vec::new())?;
    progress(&format!("view: starting {PEERS} peers"));
    let home = start(&bench, "home", VMS_PER_CLUSTER)?;
    let single = start(&bench, "single", VMS)?;
    let mut peers = Vec::new();
    for number in 1..=PEERS {
        let name = format!("peer-{number}");
        let peer = start(&bench, &name, VMS_PER_CLUSTER)?;
        let mut spec = json!({ "projects": ["default"] });
        let token = peer.api.post("/peer-tokens", &json!({ "name": "home", "spec": spec }))?;
        spec["token"] = token["token"].clone();
        home.api.post("/peers", &json!({ "name": name, "spec": spec }))?;
        peers.push(peer);
    }
    let is_known = |unreachable: usize| {
        let clusters = home.api.get::<Page<FederatedCluster>>("/federation/clusters")?.items;
        Ok(clusters.iter().all(|it| it.vms as usize == VMS_PER_CLUSTER)
            && clusters.iter().filter(|it| !it.source.reachable).count() == unreachable)
    };
    wait::for_true("the summaries of all peers", LIMIT, || is_known(0))?;
    peers[PEERS / 2].members[0].kill()?;

    // The first rounds run before the member has noticed the failure.
    let mut samples: [Vec<f64>; 3] = Default::default();
    let mut pages = vec![Vec::new(); PEERS + 1];
    for round in 0..rounds {
        if round == rounds / 2 {
            wait::for_true("the dead peer to be unreachable", LIMIT, || is_known(1))?;
        }
        let lists = [
            list(&home.api, "/vms?limit=100", VMS_PER_CLUSTER)?,
            list(&single.api, "/vms?limit=1000", VMS)?,
            list(&home.api, "/federation/vms?limit=1000", VMS)?,
        ];
        samples.iter_mut().zip(lists).for_each(|(all, times)| all.push(times.iter().sum()));
        let times = list(&home.api, "/federation/vms?limit=100", VMS)?;
        pages.iter_mut().zip(times).for_each(|(all, time)| all.push(time));
    }
    let [local_page, local_list, combined_list] = samples.map(|it| median(&it));
    let combined_page = pages.iter().map(|it| median(it)).fold(0.0, f64::max);

    let case = json!({ "name": "view", "peers": PEERS, "dead": 1, "vms": VMS });
    let mut section = report.section("novacron", case);
    section.add("local_page_ms", local_page, "ms");
    section.add("slowest_combined_page_ms", combined_page, "ms");
    section.add_with_goal("page_ratio", combined_page / local_page, "x", RATIO_MAX);
    section.add("local_list_ms", local_list, "ms");
    section.add("combined_list_ms", combined_list, "ms");
    section.add_with_goal("list_ratio", combined_list / local_list, "x", RATIO_MAX);
    Ok(())
}

fn start(bench: &ClusterBench, name: &str, vms: usize) -> Result<Cluster> {
    let options = ClusterOptions { members: Some(1), ..ClusterOptions::default() };
    let cluster = Cluster::start_with(bench, name, options)?;
    for number in 0..vms {
        cluster.api.create_vm(0, &format!("vm-{number}"), cluster.image)?;
    }
    Ok(cluster)
}

/// Reads a list of `expected` items, and returns the time of each page in milliseconds.
fn list(api: &Api, target: &str, expected: usize) -> Result<Vec<f64>> {
    let (mut times, mut items, mut next) = (Vec::new(), 0, Some(target.to_owned()));
    while let Some(page) = next {
        let began = Instant::now();
        let page: Page<IgnoredAny> = api.get(&page)?;
        times.push(ms(began.elapsed()));
        items += page.items.len();
        next = page.next_page_token.map(|token| format!("{target}&page_token={token}"));
    }
    ensure!(items == expected, "{target} lists {items} VMs instead of {expected}");
    Ok(times)
}
