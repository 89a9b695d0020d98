//! Computes the field-by-field difference between two specs.

use novacron_api::resource::SpecChange;
use novacron_protocol::identity::secret::REDACTED;
use novacron_protocol::vm::{ChangeEffect, VmSpec};
use serde::Serialize;
use serde_json::Value;

/// Lists the fields that differ between `old` and `new`. Each change is marked as taking effect
/// immediately.
pub(crate) fn between<T: Serialize>(prefix: &str, old: &T, new: &T) -> Vec<SpecChange> {
    let json = |spec| serde_json::to_value(spec).expect("a spec has string keys and plain values");
    let mut changes = Vec::new();
    compare(prefix, Some(&json(old)), Some(&json(new)), &mut changes);
    changes
}

/// Returns the changed fields of a VM spec, each with the time at which it takes effect.
pub(crate) fn between_vms(old: &VmSpec, new: &VmSpec) -> Vec<SpecChange> {
    let mut changes = between("", &old.redacted(), &new.redacted());
    let [before, after] = [old, new].map(|spec| spec.cloud_init.sealed_user_data.as_ref());
    if before.zip(after).is_some_and(|(before, after)| before != after) {
        changes.push(redacted("cloud_init/user_data"));
    }
    changes.iter_mut().for_each(|change| change.effect = VmSpec::effect_of(&change.field));
    if new.exceeds_hotplug_limits(old) {
        let grown = changes.iter_mut().filter(|it| matches!(&*it.field, "cpus" | "memory"));
        grown.for_each(|change| change.effect = ChangeEffect::NextStart);
    }
    changes
}

/// Reports that a write-only field changed, without its values.
pub(crate) fn redacted(field: &str) -> SpecChange {
    let value = Some(REDACTED.to_owned());
    SpecChange {
        field: field.to_owned(),
        from: value.clone(),
        to: value,
        effect: ChangeEffect::Now,
    }
}

fn compare(field: &str, old: Option<&Value>, new: Option<&Value>, changes: &mut Vec<SpecChange>) {
    if old == new {
        return;
    }
    let inner =
        |key: &str| if field.is_empty() { key.to_owned() } else { format!("{field}/{key}") };
    match (old, new) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            let added = new.keys().filter(|key| !old.contains_key(*key));
            for key in old.keys().chain(added) {
                compare(&inner(key), old.get(key), new.get(key), changes);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new)))
            if old.iter().chain(new).all(|item| device_id(item).is_some()) =>
        {
            // Match devices by identity, so that removing one does not appear to change the rest.
            for (at, device) in old.iter().enumerate() {
                if new.iter().all(|it| device_id(it) != device_id(device)) {
                    compare(&inner(&at.to_string()), Some(device), None, changes);
                }
            }
            for (at, device) in new.iter().enumerate() {
                let before = old.iter().find(|it| device_id(it) == device_id(device));
                compare(&inner(&at.to_string()), before, Some(device), changes);
            }
            let ids =
                |list: &[Value]| list.iter().filter_map(device_id).cloned().collect::<Value>();
            if old.len() == new.len() && new.iter().all(|it| old.contains(it)) {
                // Only the order changed.
                compare(
                    field,
                    Some(&ids(old).to_string().into()),
                    Some(&ids(new).to_string().into()),
                    changes,
                );
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            for at in 0..old.len().max(new.len()) {
                compare(&inner(&at.to_string()), old.get(at), new.get(at), changes);
            }
        }
        _ => changes.push(SpecChange {
            field: field.to_owned(),
            from: old.and_then(text),
            to: new.and_then(text),
            effect: ChangeEffect::Now,
        }),
    }
}

/// Returns the name of a VM's disk, or the slot of a NIC or CD drive. `None` for other values.
fn device_id(item: &Value) -> Option<&Value> {
    let slot = item.get("slot").filter(|slot| !slot.is_null())?;
    Some(item.get("name").unwrap_or(slot))
}

/// Formats a value for display: strings unquoted, null as `None`, other values as JSON.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::vm::{Nic, OnDisconnect};
    use novacron_protocol::{ByteCount, Digest, ImageId, Labels, VcpuCount};

    #[test]
    fn removing_the_first_nic_is_one_change() {
        let mut old = VmSpec::new(VcpuCount(1), ByteCount::gib(1), None);
        old.networks.push(Nic::default());
        let old = old.normalized(None, false).unwrap();
        let new = VmSpec { networks: old.networks[1..].to_vec(), ..old.clone() };
        let changes: Vec<_> =
            between_vms(&old, &new).into_iter().map(|it| (it.field, it.to)).collect();
        assert_eq!(changes, [("networks/0".to_owned(), None)]);
    }

    #[test]
    fn diff_lists_each_field_with_its_effect() {
        let old = VmSpec::new(VcpuCount(1), ByteCount::gib(1), ImageId(Digest([1; 32])));
        assert_eq!(between_vms(&old, &old), []);
        let mut new = old.clone();
        new.memory = ByteCount::gib(2);
        new.labels = Labels::from_pairs(["tier=web"]).unwrap();
        new.networks[0].bridge = Some("br0".parse().unwrap());
        new.networks.push(Nic::default());
        new.on_disconnect = OnDisconnect::Fence;
        let line = |change: &SpecChange| {
            let value = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".to_owned());
            let (from, to) = (value(&change.from), value(&change.to));
            format!("{}: {from} -> {to}, {:?}\n", change.field, change.effect)
        };
        let table: String = between_vms(&old, &new).iter().map(line).collect();
        insta::assert_snapshot!(table, @r#"
        labels/tier: - -> web, Now
        memory: 1073741824 -> 2147483648, NextStart
        networks/0/bridge: - -> br0, NextStart
        networks/1: - -> {"bridge":null,"mac":null,"model":null,"network":null,"pci_slot":null,"slot":null,"vlan":null}, Live
        on_disconnect: keep -> fence, Now
        "#);
    }
}
