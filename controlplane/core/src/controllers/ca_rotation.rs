//! Decides when a CA rotation enters its next phase.
//!
//! A phase ends when every member and every connected host has completed it. Disconnected hosts
//! catch up later. Members cannot, because they must all hold the new CA's key.

use std::collections::BTreeMap;

use novacron_protocol::HostId;
use novacron_protocol::identity::pki::TrustStatus;
use novacron_protocol::wire::hello::Peer;

use crate::command::PkiCommand;
use crate::state::State;

/// The latest status that each node has reported.
pub type TrustReports = BTreeMap<Peer, TrustStatus>;

/// Returns the nodes that keep the current phase from ending, members first.
pub fn waiting_for(state: &State, reports: &TrustReports) -> Vec<Peer> {
    let Some(trust) = state.pki.trust.as_ref().filter(|trust| trust.is_rotating()) else {
        return Vec::new();
    };
    let target = trust.target_status();
    let members = state.members().map(|member| Peer::Member(member.meta.id));
    let hosts = state.hosts().filter(|host| host.is_connected());
    let nodes = members.chain(hosts.map(|host| Peer::Host(host.meta.id)));
    nodes.filter(|node| reports.get(node) != Some(&target)).collect()
}

/// Returns the command that the leader should propose, if any.
pub fn next_step(state: &State, reports: &TrustReports) -> Option<PkiCommand> {
    let trust = state.pki.trust.as_ref()?;
    let target = trust.target_status();
    let is_done = |host: &HostId| reports.get(&Peer::Host(*host)) == Some(&target);
    let hosts: Vec<_> = state.pki.absent.keys().copied().filter(is_done).collect();
    if !hosts.is_empty() {
        return Some(PkiCommand::Returned { epoch: trust.epoch, hosts });
    }
    (trust.is_rotating() && waiting_for(state, reports).is_empty()).then(|| {
        let absent = state.hosts().map(|host| host.meta.id).filter(|id| !is_done(id)).collect();
        PkiCommand::Advance { from: trust.epoch, absent }
    })
}
