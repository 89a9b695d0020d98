//! Three hosts and a leader in virtual time.

use proptest::prelude::*;

use super::*;
use crate::pba::demand;

const CAP: Bitrate = Bitrate::mbit(24);
const ALL: [bool; 3] = [true; 3];
const NONE: [bool; 3] = [false; 3];
const FIRST: [bool; 3] = [true, false, false];

#[derive(Default)]
struct Site {
    caps: BandwidthCaps,
    leader: SiteAllocator,
    hosts: [HostShare; 3],
    now: Duration,
    sent: ByteCount,
}

fn id(host: usize) -> HostId {
    format!("00000000-0000-7000-8000-{host:012x}").parse().unwrap()
}

impl Site {
    fn new(caps: &str) -> Self {
        let mut site = Self { caps: caps.parse().unwrap(), ..Self::default() };
        site.run(1, NONE, ALL);
        site
    }

    /// Lets the `busy` hosts upload at their limits. Returns the final limits in percent.
    fn run(&mut self, seconds: u32, busy: [bool; 3], connected: [bool; 3]) -> [u64; 3] {
        let (second, at) = (Duration::from_secs(1), Timestamp(1_800_000_000_000));
        for index in (0..seconds).flat_map(|_| 0..3) {
            self.now += second / 3;
            let (now, host) = (self.now, &mut self.hosts[index]);
            let cap = host.site_cap(&self.caps, at);
            let [limit, _] = host.rates(now, cap.unwrap());
            let used = if busy[index] { limit } else { Bitrate::ZERO };
            self.sent += used * second;
            host.handle_transferred(now, &self.caps, at, used * second);
            let wanted = [demand(used, Some(limit)), Bitrate::ZERO];
            if connected[index]
                && let Some(report) = host.poll_demand(now, cap, wanted)
            {
                let grant = self.leader.handle_demand(now, id(index), report, (0..3).map(id));
                host.handle_grant(now, grant.unwrap());
            }
        }
        self.hosts.each_ref().map(|host| host.rates(self.now, CAP)[0].0 * 100 / CAP.0)
    }
}

#[test]
fn shares_follow_demand_in_each_direction() {
    let mut site = Site::new("24Mbit/s");
    assert_eq!(site.run(8, FIRST, ALL), [97, 1, 1]);
    assert!(site.hosts[1].rates(site.now, CAP)[1] > Bitrate::mbit(7));
    assert_eq!(site.run(5, ALL, ALL), [33, 33, 33]);
    assert_eq!(site.run(2, [false, true, true], ALL), [1, 49, 49]);
}

#[test]
fn a_host_that_is_cut_off_has_an_equal_share_even_after_a_restart() {
    let mut site = Site::new("24Mbit/s");
    site.run(8, FIRST, ALL);
    assert_eq!(site.run(30, FIRST, [true, true, false]), [65, 1, 33]);
    assert_eq!(site.run(30, ALL, NONE), [33, 33, 33]);
    site.hosts[0] = HostShare::decode(&site.hosts[0].encode()).unwrap();
    assert_eq!(site.run(1, ALL, NONE), [33, 33, 33]);
}

#[test]
fn the_quota_is_shared_with_and_without_a_leader() {
    for (busy, connected) in [(FIRST, ALL), (ALL, ALL), (ALL, NONE)] {
        let mut site = Site::new("24Mbit/s; 1GB/day");
        site.run(100, FIRST, ALL);
        site.leader = SiteAllocator::default();
        site.run(2_000, busy, connected);
        assert!((1_000..1_040).contains(&(site.sent.0 / 1_000_000)), "{}", site.sent);
    }
}

#[test]
fn assumed_traffic_is_refunded_after_an_outage() {
    let mut site = Site::new("24Mbit/s; 1GB/day");
    site.run(1_000, FIRST, NONE);
    assert!(site.sent < ByteCount(350_000_000), "{}", site.sent);
    site.run(1_000, FIRST, ALL);
    assert!(site.sent >= ByteCount(1_000_000_000), "{}", site.sent);
}

proptest! {
    #[test]
    fn shares_never_exceed_the_cap(
        steps in prop::collection::vec((1..30, any::<[bool; 3]>(), any::<[bool; 3]>()), 1..12),
    ) {
        let mut site = Site::new("24Mbit/s");
        for (seconds, busy, connected) in steps {
            for _ in 0..seconds {
                let shares = site.run(1, busy, connected);
                prop_assert!(shares.iter().sum::<u64>() <= 100, "{:?}", shares);
            }
        }
    }
}

#[test]
fn one_metered_host_can_use_the_whole_quota() {
    let (caps, at) = ("50MB/month".parse().unwrap(), Timestamp(1_800_000_000_000));
    let (mut leader, mut host, mut sent_mb) = (SiteAllocator::default(), HostShare::default(), 0);
    host.set_metered(true);
    while host.site_cap(&caps, at).is_none() {
        let now = Duration::from_secs(sent_mb);
        if let Some(report) = host.poll_demand(now, None, [CAP; 2]) {
            host.handle_grant(
                now,
                leader.handle_demand(now, id(0), report, (0..3).map(id)).unwrap(),
            );
        }
        host.handle_transferred(now, &caps, at, ByteCount(1_000_000));
        sent_mb += 1;
    }
    assert!((48..=50).contains(&sent_mb), "{sent_mb} MB");
}
