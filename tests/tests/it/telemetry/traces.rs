//! One trace follows a request from the CLI through a follower and the leader to libvirt.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd as _;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::body::Bytes;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::ResourceSpans;
use prost::Message as _;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::Runtime;

const LIMIT: Duration = Duration::from_secs(120);

/// For each span id, the id of its parent and `INSTANCE: NAME`.
type SpanTree = BTreeMap<Vec<u8>, (Vec<u8>, String)>;

#[test]
fn one_trace_spans_follower_leader_and_agent() -> Result<()> {
    let plan = Plan { name: "traces".to_owned(), members: 2, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let (fleet, runtime) = (lab.fleet(), Runtime::new()?);
        fleet.import_disk("tiny", &lab.guest)?;
        let (address, batches) = start_collector(lab, &runtime)?;
        enable_traces(lab, address)?;

        // An election changes which member records which span, so use a request without one.
        let mut trace = 0_u128;
        let (leader, follower) = wait::until("a request within one term", LIMIT, || {
            trace += 1;
            let term = fleet.status()?.term;
            let (leader, follower) = if fleet.leader()? == "m1" { (1, 2) } else { (2, 1) };
            let cli = fleet.via(follower).cli;
            let mut create = cli.command(&["vm", "create", &format!("vm{trace}"), "--image=tiny"]);
            let parent = format!("00-{trace:032x}-2222222222222222-01");
            process::output(create.args(SMALL).env("TRACEPARENT", parent))?;
            Ok((fleet.status()?.term == term).then_some((leader, follower)))
        })?;

        let root = format!("caller > m{follower}: POST /api/v1/vms > m{follower}: raft propose");
        let expected = [
            format!("{root} > m{leader}: raft commit"),
            format!("{root} > m{leader}: place VM"),
            format!("{root} > h1: task start > h1: worker > h1: libvirt call"),
        ];
        let mut tree = SpanTree::new();
        wait::for_true("the whole trace", LIMIT, || {
            for batch in batches.try_iter() {
                for resource in ExportTraceServiceRequest::decode(batch)?.resource_spans {
                    insert(&mut tree, trace, resource).context("spans lack an instance")?;
                }
            }
            let paths: Vec<String> = tree.keys().map(|id| path_to(&tree, id)).collect();
            ensure!(expected.iter().all(|path| paths.contains(path)), "got only {paths:#?}");
            Ok(true)
        })
    })
}

/// Serves OTLP/HTTP in the members' network namespace, and returns its address and request bodies.
fn start_collector(lab: &Lab, runtime: &Runtime) -> Result<(SocketAddr, mpsc::Receiver<Bytes>)> {
    let namespace = File::open(format!("/run/netns/{}", lab.network.net.name()))?;
    let bind = thread::spawn(move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        TcpListener::bind("127.0.0.1:0")
    });
    let listener = bind.join().expect("binding does not panic")?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let (batches_tx, batches_rx) = mpsc::channel();
    let receive = move |batch: Bytes| {
        let _ = batches_tx.send(batch);
        std::future::ready(())
    };
    let router = axum::Router::new().route("/v1/traces", axum::routing::post(receive));
    let _context = runtime.enter();
    runtime.spawn(axum::serve(tokio::net::TcpListener::from_std(listener)?, router).into_future());
    Ok((address, batches_rx))
}

fn enable_traces(lab: &mut Lab, collector: SocketAddr) -> Result<()> {
    let config = format!("[traces]\nurl = \"http://{collector}/v1/traces\"\nsample_ratio = 0\n");
    let dir = lab.dir().to_owned();
    for member in &mut lab.members {
        let drop_ins = dir.join(member.name()).join("controlplane.d");
        fs::create_dir_all(&drop_ins)?;
        fs::write(drop_ins.join("traces.toml"), &config)?;
        member.daemon.stop(LIMIT)?;
        member.daemon.start()?;
    }
    lab.fleet().wait_complete(lab.plan.members, lab.plan.hosts, LIMIT)
}

fn insert(tree: &mut SpanTree, trace_id: u128, spans: ResourceSpans) -> Option<()> {
    let mut attributes = spans.resource?.attributes.into_iter();
    let instance = attributes.find(|attribute| attribute.key == "service.instance.id")?;
    let Value::StringValue(instance) = instance.value?.value? else { return None };
    for span in spans.scope_spans.into_iter().flat_map(|scope| scope.spans) {
        if span.trace_id == trace_id.to_be_bytes() {
            tree.insert(span.span_id, (span.parent_span_id, format!("{instance}: {}", span.name)));
        }
    }
    Some(())
}

fn path_to(tree: &SpanTree, id: &[u8]) -> String {
    match tree.get(id) {
        Some((parent, name)) => format!("{} > {name}", path_to(tree, parent)),
        None if id == [0x22; 8] => "caller".to_owned(),
        None => "missing".to_owned(),
    }
}
