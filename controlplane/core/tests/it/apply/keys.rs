//! Tests of data key rotation.

use novacron_controlplane_core::command::{KeyCommand, ResealedValue};
use novacron_controlplane_core::outcome::{ApplyResult, RejectionCode};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::secret::{DataKey, WrappedKey};
use novacron_protocol::Digest;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::vm::VmState;

use crate::fixture::{Fixture, code, host, vm};

fn add_key(fixture: &mut Fixture, id: u32) -> ApplyResult {
    let wrapped = WrappedKey::Vault { ciphertext: "vault:v1:AAAA".to_owned() };
    let key = DataKey { id, fingerprint: Digest([1; 32]), wrapped, created_at: fixture.clock() };
    fixture.apply(KeyCommand::Add(key))
}

fn set_user_data(fixture: &mut Fixture, key: u32, operation: u128) -> ApplyResult {
    let mut spec = fixture.state.vm(vm(1)).unwrap().spec.clone();
    spec.cloud_init.sealed_user_data = Some(Sealed { key, bytes: b"stored".to_vec() });
    fixture.edit(1, spec, operation)
}

fn reseal(fixture: &mut Fixture, old: &[u8]) {
    let (holder, new) = (Some(ResourceId::Vm(vm(1))), Sealed { key: 2, bytes: b"new".to_vec() });
    let value = ResealedValue { holder, old: Digest::of(old), new };
    fixture.apply(KeyCommand::Reseal(vec![value])).unwrap();
}

/// A running VM with user-data under key 1, after key 2 was added.
fn rotating() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.add_host(1, 8, 16);
    fixture.run_vm(1, "web", 1);
    add_key(&mut fixture, 1).unwrap();
    set_user_data(&mut fixture, 1, 600).unwrap();
    fixture.report(1, VmState::Running, "").unwrap();
    add_key(&mut fixture, 2).unwrap();
    fixture
}

#[test]
fn no_stored_value_ever_loses_its_key() {
    let mut fixture = rotating();
    for key in [1, 2] {
        assert_eq!(code(fixture.apply(KeyCommand::Retire { key })), RejectionCode::Conflict);
        assert_eq!(code(add_key(&mut fixture, key)), RejectionCode::Conflict);
    }
    reseal(&mut fixture, b"stored");
    fixture.apply(KeyCommand::Retire { key: 1 }).unwrap();
    assert!(set_user_data(&mut fixture, 1, 601).unwrap_err().message.contains("rotated"));
    set_user_data(&mut fixture, 2, 602).unwrap();
}

#[test]
fn resealing_skips_changed_values_and_leaves_etags_and_hosts_alone() {
    let mut fixture = rotating();
    let before = fixture.state.clone();
    reseal(&mut fixture, b"an earlier value");
    assert_eq!(fixture.state.vm(vm(1)), before.vm(vm(1)));

    reseal(&mut fixture, b"stored");
    assert_eq!(fixture.state.unused_keys(), [1]);
    let [old, new] = [&before, &fixture.state].map(|state| state.vm(vm(1)).unwrap());
    assert_eq!((&old.meta, &old.status), (&new.meta, &new.status));
    assert_eq!(fixture.state.host(host(1)), before.host(host(1)));
}
