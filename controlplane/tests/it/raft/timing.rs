//! Raft behaviour that depends on timeouts, tested in virtual time.

use std::time::{Duration, Instant};

use novacron_controlplane::raft::{Driver, LogStore as _, SegmentStore};
use novacron_protocol::MemberId;

use super::fixture::{MemoryStore, RaftGroup, TestNetwork, TestOutbound, create_user, open_manual};

/// The member with the shortest election timeout, which wins the first election.
const FIRST: MemberId = MemberId(1);

/// Three voters that run only when the test advances the clock.
struct ManualGroup {
    net: TestNetwork,
    drivers: Vec<(MemberId, Driver<TestOutbound>)>,
    now: Instant,
}

impl ManualGroup {
    /// Starts a three-member Raft group and makes member [`FIRST`] its leader.
    async fn start() -> Self {
        let (mut source, net) = (RaftGroup::of_three().await, TestNetwork::default());
        source.wait_applied(FIRST, source.write(1).await).await;
        source.stop(FIRST);
        let log = SegmentStore::open(&source.log(FIRST)).unwrap().load().unwrap();
        let drivers = [1, 2, 3].map(MemberId).map(|id| {
            let (driver, handle) = open_manual(&net, id, Box::new(MemoryStore::of(log.clone())));
            net.inner.lock().unwrap().handles.insert(id, handle);
            (id, driver)
        });
        let mut group = Self { net, drivers: drivers.into(), now: Instant::now() };
        group.run(3_000, &[]);
        assert_eq!(group.net.leader(), Some(FIRST));
        group
    }

    /// Advances the clock by `ms`, without finishing the WAL writes of the `stalled` members.
    fn run(&mut self, ms: u32, stalled: &[u64]) {
        for _ in 0..ms {
            self.now += Duration::from_millis(1);
            self.drivers.retain_mut(|(id, driver)| {
                if !stalled.contains(&id.0) {
                    driver.write_log();
                }
                driver.turn(self.now).unwrap().is_some()
            });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_stalled_disks_block_writes_without_causing_an_election() {
    let mut group = ManualGroup::start().await;
    let leader = group.net.handle(FIRST);
    let term = leader.status().borrow().term;
    for (n, stalled) in [(2, [1, 2]), (3, [2, 3])] {
        let mut proposal = Box::pin(leader.propose(create_user(n).encode().unwrap()));
        assert!(futures_util::poll!(&mut proposal).is_pending());
        // Stall the disks for 2.5 s, which is longer than two election timeouts. The stall must
        // stay below 3 s, after which a leader with a stalled disk transfers leadership.
        group.run(2_500, &stalled);
        assert!(futures_util::poll!(&mut proposal).is_pending(), "acknowledged before the fsync");
        assert_eq!((group.net.leader(), leader.status().borrow().term), (Some(FIRST), term));
        group.run(100, &[]);
        proposal.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_transfers_leadership_before_election_timeout() {
    let mut group = ManualGroup::start().await;
    group.net.handle(FIRST).stop();
    group.run(100, &[]);
    assert!(group.net.leader().is_some_and(|leader| leader != FIRST));
    assert_eq!(group.drivers.len(), 2);
}
