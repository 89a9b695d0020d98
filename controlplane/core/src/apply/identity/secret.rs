//! Rules for secrets and for the rotation of data keys.

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::DATA_KEYS_MAX;
use novacron_protocol::vm::VmSpec;

use crate::apply::host::cloud::check_credentials;
use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::KeyCommand;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::event::EventKind;
use crate::resources::identity::secret::SecretSpec;
use crate::store::{Manifest, Object};

impl Lifecycle for SecretSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_sealed(&new.spec.value)?;
        tx.create(new, format!("secret {} created", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &Object<Self>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_sealed(&new.spec.value)?;
        let hosts: Vec<_> = tx.hosts_using_secret(old.meta.id).map(|host| host.meta.id).collect();
        if !hosts.is_empty() {
            check_credentials(&new.spec.value, "value")?;
        }
        for host in hosts {
            tx.touch_host(host);
        }
        tx.resend_sources_with(old.meta.id);
        Ok(tx.replace(old, new, format!("{old} updated")))
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_key(&mut self, command: &KeyCommand) -> ApplyResult {
        match command {
            KeyCommand::Add(key) => {
                if key.id != self.next_key_id() {
                    return Err(conflict!("cannot add a data key: another was just added"));
                }
                check_limit(self.data_keys.len(), DATA_KEYS_MAX, "data keys")?;
                self.data_keys.insert(key.id, key.clone());
                let message = format!("data key {} added, wrapped by {}", key.id, key.wrapped);
                self.emit(EventKind::KeyAdded, None, message);
            }
            KeyCommand::Reseal(values) => {
                values.iter().try_for_each(|value| self.check_sealed(&value.new))?;
                for value in values {
                    self.replace_sealed(value);
                }
            }
            KeyCommand::CreateStorageKey(key) => {
                self.check_sealed(key)?;
                self.storage_keys.master.get_or_insert_with(|| key.clone());
                self.resend_desired(self.resources.hosts.ids());
            }
            KeyCommand::Retire { key } => {
                if !self.unused_keys().contains(key) {
                    return Err(conflict!("cannot retire data key {key}: it is in use or unknown"));
                }
                self.data_keys.remove(key);
                self.emit(EventKind::KeyRetired, None, format!("data key {key} retired"));
            }
        }
        Ok(Outcome::Done)
    }

    /// Rejects a value whose data key is retired, because it could never be decrypted.
    pub(crate) fn check_sealed(&self, sealed: &Sealed) -> Result<(), Rejection> {
        let is_old = self.current_key().is_some_and(|current| sealed.key < current.id);
        if is_old && self.data_key(sealed.key).is_none() {
            return Err(conflict!("the data key was rotated during this request; send a new one"));
        }
        Ok(())
    }

    pub(crate) fn check_user_data(&self, spec: &VmSpec) -> Result<(), Rejection> {
        spec.cloud_init.sealed_user_data.iter().try_for_each(|sealed| self.check_sealed(sealed))
    }
}
