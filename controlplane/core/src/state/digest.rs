//! A hash by which members of different releases compare their states.
//!
//! The snapshot cannot serve for this: releases word stored messages differently, and add fields.
//! The hash covers a fixed selection of fields instead. A change to it needs a new cluster version.

use novacron_protocol::Digest;
use novacron_protocol::encoding::tagged;
use serde::Serialize;

use super::State;
use crate::resources::registry;
use crate::store::{Metadata, Spec, Store};

impl State {
    /// Hashes which resources exist, which log entry last changed each, and what was decided for
    /// each VM and host. All members agree on it at the same log index.
    ///
    /// Takes time in proportion to the number of resources.
    pub fn digest(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        add(&mut hasher, &(self.applied, self.clock, self.version));
        macro_rules! add_stores {
            ($($kind:ident($field:ident: $spec:ty),)*) => {
                $(add_store(&mut hasher, &self.resources.$field);)*
            };
        }
        registry!(add_stores);
        for vm in self.vms() {
            let status = &vm.status;
            let peer = status.migration.as_ref().map(|migration| (migration.peer, migration.phase));
            let standby = self.failover_reserve.standby_of(vm.meta.id);
            let replicas = Vec::from_iter(status.replicas.iter().map(|copy| (copy.host, copy.at)));
            let addresses = Vec::from_iter(status.ports.iter().flat_map(|port| &port.addresses));
            add(&mut hasher, &(status.host, peer, standby, replicas, addresses));
            add(&mut hasher, &(status.target, status.revision, status.epoch, status.keeps_disks));
        }
        for host in self.hosts() {
            let (status, used) = (&host.status, &host.status.allocated);
            add(&mut hasher, &(status.generation, status.fence, used.cpus, used.memory, used.disk));
        }
        Digest(hasher.finalize().into())
    }
}

/// Adds nothing for an empty store, which an older release may lack.
fn add_store<S: Spec>(hasher: &mut blake3::Hasher, store: &Store<S>) {
    for object in store.iter() {
        let Metadata { id, project, name, labels, generation, .. } = &object.meta;
        add(hasher, &(id, project, name, labels, generation));
    }
}

fn add(hasher: &mut blake3::Hasher, value: &impl Serialize) {
    hasher.update(&tagged::encode(value).expect("ids, names and numbers can be encoded"));
}
