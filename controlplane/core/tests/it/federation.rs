//! Tests of the state that involves peer clusters.

mod move_simulation;
pub(crate) mod moves;
mod peers;
mod recovery;
mod reservations;

use novacron_controlplane_core::command::{Manifest, PeerCommand};
use novacron_controlplane_core::resources::federation::peer::PeerClusterSpec;
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::{ClusterId, Digest};

use crate::fixture::{Fixture, addresses, id, name};

/// Adds the peer `peer` as an operator of `projects`. Its id depends only on its name.
pub(crate) fn add_peer(lab: &mut Fixture, peer: &str, projects: &[&str]) -> ClusterId {
    let number = u128::from_be_bytes(*Digest::of(peer.as_bytes()).0.first_chunk().unwrap());
    let cluster = ClusterId::from_uuid(id(number));
    let manifest = Box::new(Manifest::new(cluster, name(peer), grant(projects)));
    lab.apply(PeerCommand::Add { manifest, contact: contact() }).unwrap();
    cluster
}

pub(crate) fn grant(projects: &[&str]) -> PeerClusterSpec {
    let projects = projects.iter().copied().map(name).collect();
    PeerClusterSpec { projects, role: name("operator"), accept_migrations: true }
}

pub(crate) fn contact() -> PeerContact {
    PeerContact { trust: TrustBundle::first(vec![1]), addresses: vec![addresses(9).cluster] }
}
