//! `novacron-controlplane recover`: forces a single-member cluster after permanent loss of quorum.
//!
//! The command works on a stopped member's data directory. It refuses to run if any other member is
//! reachable. It atomically replaces the log with a snapshot in which this member is the only voter
//! and the others are revoked.
//!
//! It also raises the Raft term by a large amount. Agents follow the highest term, so they prefer
//! this member even if the old members come back.
//!
//! `novacron-controlplane set-address` replaces the log of a cluster's only member in the same way.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::command::{ClusterCommand, DecodeCommandError};
use novacron_controlplane_core::{Envelope, Rejection, State};
use novacron_daemon::Clock;
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::encoding::record::RecordError;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{DialAddress, LogIndex, MemberId, Name, Term, Timestamp, UtcTime};
use novacron_transport::dns::wildcard_for;
use novacron_transport::pki::identity::IdentityError;
use novacron_transport::{
    CloseReason, ConnectError, Endpoint, EndpointOptions, Identity, IdentityStore,
};

use crate::config::Config;
use crate::node::bootstrap::{self, BootstrapError};
use crate::node::removal::{self, MemberRemoved};
use crate::raft::{
    LoadedLog, LogStore as _, SegmentStore, StoreError, StoredSnapshot, replay_entry,
};

/// Recovery raises the Raft term to the next multiple of this number. The large jump keeps the new
/// term above that of the old members, even if they go on holding elections.
const TERM_JUMP: u64 = 1_000_000;
/// Recovery advances the Raft log index by this amount. The other members may have written entries
/// that this member never saw, and their indexes must not be reused.
const INDEX_JUMP: u64 = 1_000_000_000;
/// Timeout for connecting to another member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Error from the `recover` command, which makes this member the only Raft voter after quorum is
/// permanently lost.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the identity in the data directory belongs to a host, not a member")]
    NotAMember,
    #[error(transparent)]
    Removed(#[from] MemberRemoved),
    #[error("cannot read this member's log; the member must be stopped")]
    Store(#[from] StoreError),
    #[error("cannot read the snapshot in the log")]
    Snapshot(#[from] RecordError),
    #[error("cannot read entry {index}")]
    Entry { index: LogIndex, source: DecodeCommandError },
    #[error("this member never received the cluster state, so it cannot be recovered from")]
    Empty,
    #[error("{0} is the only member and needs no recovery; start it normally")]
    Alone(Name),
    #[error("cannot probe the other members: {0}")]
    Endpoint(std::io::Error),
    #[error(
        "{0}. Start as many members as possible: with a quorum the cluster resumes without \
         data loss. If that is permanently impossible, stop all other members and retry"
    )]
    PeerReachable(String),
    #[error("the cluster is called {actual}, not {given}; no changes were made")]
    WrongName { actual: Name, given: Name },
    #[error(transparent)]
    Refused(#[from] Rejection),
    #[error("cannot encode the cluster state as a snapshot: {0}")]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Contacts(#[from] BootstrapError),
}

/// A forced recovery from quorum loss that has passed its checks but has not run yet. Holds the
/// lock on the member's Raft log.
#[derive(Debug)]
pub struct QuorumRecovery {
    store: SegmentStore,
    own: MemberId,
    state: State,
    plan: RecoveryPlan,
}

/// Summary that the operator reviews before confirming a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    pub cluster: Name,
    pub member: Name,
    pub term: Term,
    pub last: LogIndex,
    pub committed: LogIndex,
    /// Timestamp of the newest command in this member's log.
    pub newest: Timestamp,
    pub now: Timestamp,
    pub others: Vec<(Name, DialAddress)>,
}

impl QuorumRecovery {
    /// Prepares a recovery from quorum loss, without changing any data. Reads this member's Raft
    /// log and checks that no other member is reachable.
    ///
    /// # Errors
    /// If the log is locked or unreadable, or recovery is unnecessary.
    pub async fn examine(config: &Config, clock: &Clock) -> Result<Self, RecoverError> {
        let (identity, own, mut store) = open_stopped(config)?;
        let loaded = store.load()?;
        let state = replay(&loaded)?;
        let (Some(cluster), Some(member)) = (state.cluster(), state.member(own)) else {
            return Err(RecoverError::Empty);
        };
        let others = state.members().filter(|other| other.meta.id != own);
        let others: Vec<_> = others
            .map(|other| {
                (other.meta.id, other.meta.name.clone(), other.spec.addresses.cluster.clone())
            })
            .collect();
        if others.is_empty() {
            return Err(RecoverError::Alone(member.meta.name.clone()));
        }
        ensure_unreachable(identity, &others).await?;
        let plan = RecoveryPlan {
            cluster: cluster.name.clone(),
            member: member.meta.name.clone(),
            term: loaded.hard_state.term,
            last: state.applied(),
            committed: loaded.hard_state.commit,
            newest: state.clock(),
            now: clock.timestamp(),
            others: others.into_iter().map(|(_, name, address)| (name, address)).collect(),
        };
        Ok(Self { store, own, state, plan })
    }

    pub fn plan(&self) -> &RecoveryPlan {
        &self.plan
    }

    /// Makes this member the only voter. `confirmed` is the cluster name that the operator typed.
    ///
    /// # Errors
    /// If the name does not match or the log cannot be written.
    pub fn execute(mut self, config: &Config, confirmed: &Name) -> Result<(), RecoverError> {
        let RecoveryPlan { cluster, term, last, now, .. } = &self.plan;
        if confirmed != cluster {
            let (actual, given) = (cluster.clone(), confirmed.clone());
            return Err(RecoverError::WrongName { actual, given });
        }
        let index = LogIndex(last.0.saturating_add(INDEX_JUMP));
        let term = Term((term.0 / TERM_JUMP + 1) * TERM_JUMP);
        let command = ClusterCommand::Recover { survivor: self.own, last: *last }.into();
        self.state.apply(index, &Envelope::system(*now, command))?;
        let (snapshot, hard_state) = StoredSnapshot::single_voter(&self.state, self.own, term)?;
        // Clear the file of peer addresses before replacing the Raft log. A crash between the two
        // steps is harmless: the old log is still in place, and it also contains the peers'
        // addresses.
        bootstrap::clear_contacts(&config.data_dir)?;
        Ok(self.store.install_snapshot(&snapshot, hard_state)?)
    }
}

/// Gives the cluster's only member, which must be stopped, the addresses in `config` and a
/// certificate for them. No data is lost, and an interrupted call can be repeated.
///
/// # Errors
/// If the log is locked or unreadable, the cluster has other members, or a file cannot be written.
pub fn set_address(config: &Config, clock: &Clock) -> Result<(), RecoverError> {
    let (_, member, mut store) = open_stopped(config)?;
    let loaded = store.load()?;
    let (mut state, addresses) =
        (replay(&loaded)?, config.addresses().map_err(BootstrapError::from)?);
    let old_api = state.member(member).ok_or(RecoverError::Empty)?.spec.addresses.api.clone();
    let command = ClusterCommand::SetMemberAddresses { member, addresses }.into();
    state.apply(LogIndex(state.applied().0 + 1), &Envelope::system(clock.timestamp(), command))?;
    bootstrap::renew_credentials(config, member, &old_api)?;
    let term = Term(loaded.hard_state.term.0 + 1);
    let (snapshot, hard_state) = StoredSnapshot::single_voter(&state, member, term)?;
    Ok(store.install_snapshot(&snapshot, hard_state)?)
}

/// Locks the log of a stopped member.
fn open_stopped(config: &Config) -> Result<(Identity, MemberId, SegmentStore), RecoverError> {
    let dir = &config.data_dir;
    removal::check(dir)?;
    let identity = Identity::load(dir)?;
    let Peer::Member(own) = identity.peer() else { return Err(RecoverError::NotAMember) };
    Ok((identity, own, SegmentStore::open(&bootstrap::log_path(dir))?))
}

/// Rebuilds the cluster state from the snapshot and all Raft log entries. Entries beyond this
/// member's commit index are applied too, because the cluster may have committed them without this
/// member learning of it.
fn replay(loaded: &LoadedLog) -> Result<State, RecoverError> {
    let mut state = loaded.snapshot.decode()?;
    for entry in &loaded.entries {
        let failed = |source| RecoverError::Entry { index: entry.index, source };
        replay_entry(&mut state, entry).map_err(failed)?;
    }
    Ok(state)
}

/// Fails if any of `others` is reachable.
async fn ensure_unreachable(
    identity: Identity,
    others: &[(MemberId, Name, DialAddress)],
) -> Result<(), RecoverError> {
    let options = EndpointOptions {
        software: format!("novacron-controlplane {}", novacron_daemon::version()),
        connect_timeout: PROBE_TIMEOUT,
        ..EndpointOptions::default()
    };
    let any = (wildcard_for(others.iter().map(|(_, _, address)| address)), 0).into();
    let endpoint = Endpoint::bind(any, IdentityStore::new(identity), options);
    let endpoint = endpoint.map_err(RecoverError::Endpoint)?;
    let reachable = others.iter().map(|other| probe(&endpoint, other));
    let reachable: Vec<String> = join_all(reachable).await.into_iter().flatten().collect();
    endpoint.close(CloseReason::Finished).await;
    match reachable.is_empty() {
        true => Ok(()),
        false => Err(RecoverError::PeerReachable(reachable.join(", "))),
    }
}

/// Connects to a member and returns a description if it is reachable.
async fn probe(
    endpoint: &Endpoint,
    (id, name, address): &(MemberId, Name, DialAddress),
) -> Option<String> {
    match endpoint.connect_member(*id, address, None).await {
        Ok(_) => Some(format!("{name} is reachable at {address}")),
        // An untrusted certificate means that another server now uses the address. Treat the probed
        // member as unreachable.
        Err(ConnectError::Unreachable { .. } | ConnectError::Untrusted { .. }) => None,
        // A DNS outage says nothing about the member, which may still be part of a quorum.
        Err(ConnectError::Unresolved(error)) => {
            Some(format!("{name} may be running ({error}; add the name to /etc/hosts)"))
        }
        Err(error) => Some(format!("{name} is reachable: {error}")),
    }
}

impl fmt::Display for RecoveryPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, member, term, last, committed, .. } = self;
        let (newest, age_s) = (UtcTime(self.newest), (self.now - self.newest).0 / 1000);
        let names: Vec<&str> = self.others.iter().map(|(name, _)| name.as_str()).collect();
        let names = names.join(", ");
        writeln!(f, "member {member} of cluster {cluster}")?;
        writeln!(f, "  term            {term}")?;
        writeln!(f, "  last entry      {last}, up to {committed} known to be committed")?;
        writeln!(f, "  newest change   {newest}, {age_s} s ago")?;
        for (name, address) in &self.others {
            writeln!(f, "  unreachable     {name} at {address}")?;
        }
        write!(
            f,
            "\nIf {member} becomes the only member:\n\
             - EVERY CHANGE THAT IT DOES NOT HAVE IS LOST, even if it was acknowledged. Run this on each\n  \
             member whose disk survives, and recover the one with the highest term, then\n  \
             the highest last entry.\n\
             - {names} will be revoked permanently and exit when they connect. Switch them off,\n  \
             and keep them off until their data directories are moved away.\n\
             - VMs keep running. The state is resynced from each host before the host gets updates.\n\
             If a majority of the members can be started in any way, do that instead: no data is lost.\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_warns_about_data_loss() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        let address = |n| DialAddress::from(([10, 0, 0, n], 7410));
        let plan = RecoveryPlan {
            cluster: name("lab"),
            member: name("m1"),
            term: Term(7),
            last: LogIndex(4_711),
            committed: LogIndex(4_709),
            newest: Timestamp(1_766_000_000_000),
            now: Timestamp(1_766_000_180_500),
            others: vec![(name("m2"), address(2)), (name("m3"), address(3))],
        };
        insta::assert_snapshot!(plan.to_string(), @r"
        member m1 of cluster lab
          term            7
          last entry      4711, up to 4709 known to be committed
          newest change   2025-12-17T19:33:20.000Z, 180 s ago
          unreachable     m2 at 10.0.0.2:7410
          unreachable     m3 at 10.0.0.3:7410

        If m1 becomes the only member:
        - EVERY CHANGE THAT IT DOES NOT HAVE IS LOST, even if it was acknowledged. Run this on each
          member whose disk survives, and recover the one with the highest term, then
          the highest last entry.
        - m2, m3 will be revoked permanently and exit when they connect. Switch them off,
          and keep them off until their data directories are moved away.
        - VMs keep running. The state is resynced from each host before the host gets updates.
        If a majority of the members can be started in any way, do that instead: no data is lost.
        ");
    }
}
