//! Tests of the driver against libvirt's in-process test hypervisor.

use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use super::*;
use crate::hypervisor::HypervisorEvent;
use crate::hypervisor::testing::{domain_spec, recorded, vm_id};
use novacron_protocol::vm::VmState;

/// Creates an isolated test hypervisor with one unmanaged domain, `theirs`.
fn hypervisor(dir: &tempfile::TempDir, sink: EventSink) -> Libvirt {
    let file = dir.path().join("node.xml");
    let node = "<node><domain type='test'><name>theirs</name><memory>8192</memory>\
                <os><type>hvm</type></os></domain></node>";
    std::fs::write(&file, node).unwrap();
    Libvirt::new(&format!("test://{}", file.display()), Acceleration::Auto, sink)
}

fn state(hypervisor: &Libvirt, vm: VmId) -> Option<DomainState> {
    let domains = hypervisor.domains().unwrap();
    domains.iter().find(|domain| domain.id == vm).map(|domain| domain.state)
}

#[test]
fn domain_lifecycle_works() {
    let dir = tempfile::tempdir().unwrap();
    let (sink, events) = recorded();
    let hypervisor = hypervisor(&dir, sink);
    let spec = domain_spec(1);
    assert_eq!(hypervisor.domains().unwrap().len(), 1, "only the unmanaged domain exists");
    assert_eq!(hypervisor.start(spec.vm), Err(HypervisorError::NotFound));

    hypervisor.define(&spec).unwrap();
    assert_eq!(state(&hypervisor, spec.vm), Some(DomainState::Off));
    assert!(!hypervisor.counters().unwrap().contains_key(&spec.vm), "a stopped domain is sampled");
    hypervisor.start(spec.vm).unwrap();
    hypervisor.start(spec.vm).expect("start is idempotent");
    assert_eq!(state(&hypervisor, spec.vm), Some(DomainState::On));
    assert!(hypervisor.counters().unwrap().contains_key(&spec.vm));
    hypervisor.define(&spec).expect("a running domain can be redefined");
    assert!(hypervisor.undefine(spec.vm).is_err(), "a running domain must not be undefined");

    hypervisor.shutdown(spec.vm).unwrap();
    assert_eq!(state(&hypervisor, spec.vm), Some(DomainState::Off));
    hypervisor.start(spec.vm).unwrap();
    hypervisor.destroy(spec.vm).unwrap();
    hypervisor.destroy(spec.vm).expect("destroy is idempotent");
    hypervisor.undefine(spec.vm).unwrap();
    hypervisor.undefine(spec.vm).expect("undefine is idempotent");
    assert_eq!(state(&hypervisor, spec.vm), None);
    assert_eq!(hypervisor.domains().unwrap().len(), 1, "the unmanaged domain is untouched");

    let deadline = Instant::now() + Duration::from_secs(10);
    while !events.lock().unwrap().contains(&HypervisorEvent::Domain(spec.vm)) {
        assert!(Instant::now() < deadline, "no event came");
        std::thread::yield_now();
    }
}

#[test]
fn domain_reports_whether_it_has_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let hypervisor = hypervisor(&dir, recorded().0);
    let spec = domain_spec(1);
    hypervisor.define(&spec).unwrap();
    let has_snapshots = || {
        let domains = hypervisor.domains().unwrap();
        domains
            .iter()
            .filter(|domain| domain.snapshots == 1)
            .map(|domain| domain.id)
            .collect::<Vec<_>>()
    };
    assert_eq!(has_snapshots(), []);
    let name = "before".parse().unwrap();
    hypervisor.snapshots().unwrap().take(spec.vm, &name).unwrap();
    assert_eq!(has_snapshots(), [spec.vm]);
    hypervisor.snapshots().unwrap().delete(spec.vm, &name).unwrap();
    assert_eq!(has_snapshots(), []);
}

#[test]
fn revert_returns_the_revision_of_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let hypervisor = hypervisor(&dir, recorded().0);
    let mut spec = domain_spec(1);
    let [first, second] = ["first", "second"].map(|name| name.parse().unwrap());
    spec.revision = Generation(3);
    hypervisor.define(&spec).unwrap();
    hypervisor.start(spec.vm).unwrap();
    hypervisor.snapshots().unwrap().take(spec.vm, &first).unwrap();
    spec.revision = Generation(4);
    hypervisor.snapshots().unwrap().record_revision(&spec).unwrap();
    hypervisor.snapshots().unwrap().take(spec.vm, &second).unwrap();
    assert_eq!(hypervisor.snapshots().unwrap().revert(&spec, &first), Ok(Generation(3)));
    assert_eq!(hypervisor.snapshots().unwrap().revert(&spec, &second), Ok(Generation(4)));
}

#[test]
fn name_of_unmanaged_domain_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let hypervisor = hypervisor(&dir, recorded().0);
    let spec = DomainSpec { name: "theirs".parse().unwrap(), ..domain_spec(1) };
    let before = hypervisor.domains().unwrap();
    match hypervisor.define(&spec) {
        Err(HypervisorError::Refused(reason)) => assert!(reason.contains("theirs"), "{reason}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(hypervisor.domains().unwrap(), before);
    assert_eq!(state(&hypervisor, vm_id(1)), None);
}

#[test]
fn unmanaged_domains_are_listed_with_blockers() {
    let dir = tempfile::tempdir().unwrap();
    let hypervisor = hypervisor(&dir, recorded().0);
    let ours = domain_spec(1);
    hypervisor.define(&ours).unwrap();
    let found = hypervisor.unmanaged_domains(&|id| id != ours.vm).unwrap();
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((found[0].name.as_str(), found[0].state), ("theirs", VmState::Running));
    let blockers = found[0].adoption.as_ref().unwrap_err();
    assert!(blockers.contains(&"no disk to boot from".to_owned()), "{blockers:?}");
}

#[test]
fn the_host_is_described() {
    let dir = tempfile::tempdir().unwrap();
    let host_info = hypervisor(&dir, recorded().0).host_info().unwrap();
    assert!(host_info.description.contains("via libvirt"), "{}", host_info.description);
    assert!(host_info.cpus.0 > 0 && host_info.memory.0 > 0);
}

#[test]
fn missing_libvirtd_is_unreachable_on_every_call() {
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("qemu+unix:///system?socket={}/none", dir.path().display());
    let hypervisor = Libvirt::new(&uri, Acceleration::Auto, recorded().0);
    for _ in ["first", "again"] {
        assert!(matches!(hypervisor.domains(), Err(HypervisorError::Unreachable(_))));
    }
}

#[test]
fn unreachable_virtlogd_is_classified_as_busy() {
    let hypervisor = Libvirt::new("test:///default", Acceleration::Auto, recorded().0);
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("qemu+unix:///system?socket={}/virtlogd-sock", dir.path().display());
    let connection = hypervisor.connection().unwrap();
    let error = virt::connect::Connect::open(Some(&uri)).unwrap_err();
    assert_eq!(error.domain(), ErrorDomain::Rpc.into(), "as libvirtd passes it on");
    let sorted = CallError::from(error).classify(&connection);
    assert!(matches!(&sorted, HypervisorError::Busy(why) if why.contains("virtlogd")), "{sorted}");
}

/// Fakes a hung libvirtd: keeps the first connection open without responding and closes later ones.
fn silent_then_gone(socket: &Path) -> Receiver<UnixStream> {
    let listener = UnixListener::bind(socket).unwrap();
    let (first_tx, first_rx) = channel();
    std::thread::spawn(move || {
        let (first, _) = listener.accept().unwrap();
        first_tx.send(first).unwrap();
        for further in listener.incoming() {
            drop(further);
        }
    });
    first_rx
}

#[test]
fn hung_connect_does_not_block_other_calls() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("libvirt-sock");
    let first_rx = silent_then_gone(&socket);
    let uri = format!("qemu+unix:///system?socket={}", socket.display());
    let hypervisor = Arc::new(Libvirt::new(&uri, Acceleration::Tcg, recorded().0));
    let list_domains = || {
        let hypervisor = Arc::clone(&hypervisor);
        let (response_tx, response_rx) = channel();
        std::thread::spawn(move || response_tx.send(hypervisor.domains()));
        response_rx
    };
    let limit = Duration::from_secs(20);
    let hung = list_domains();
    let first = first_rx.recv_timeout(limit).unwrap();
    let other =
        list_domains().recv_timeout(limit).expect("the second call must not wait for the first");
    assert!(matches!(other, Err(HypervisorError::Unreachable(_))), "{other:?}");
    assert!(hung.try_recv().is_err(), "the first call still hangs");
    drop(first);
    let hung = hung.recv_timeout(limit).unwrap();
    assert!(matches!(hung, Err(HypervisorError::Unreachable(_))), "{hung:?}");
}

#[test]
fn connection_is_replaced_after_a_hung_call() {
    let hypervisor = Libvirt::new("test:///default", Acceleration::Auto, recorded().0);
    let hung = hypervisor.connection().unwrap();
    assert!(Arc::ptr_eq(&hung, &hypervisor.connection().unwrap()), "calls share one connection");
    hypervisor.handle_hang();
    assert!(!Arc::ptr_eq(&hung, &hypervisor.connection().unwrap()));
}
