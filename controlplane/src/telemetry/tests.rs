//! Tests of metric retention and memory use.

use novacron_protocol::VmId;
use novacron_protocol::wire::call::CallResponse;
use novacron_protocol::wire::telemetry::{HostSample, VmSample};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use uuid::Uuid;

use super::*;

fn host(n: u128) -> HostId {
    HostId::from_uuid(Uuid::from_u128(n))
}

/// Builds metric samples for `vms` VMs, with values that vary like real measurements.
fn batch(at: u64, vms: u128) -> SampleBatch {
    let mut rng = StdRng::seed_from_u64(at);
    let mut random = |span: u64| rng.random_range(0..span);
    let vm = |n: u128| VmSample {
        vm: VmId::from_uuid(Uuid::from_u128(n)),
        cpu_milli: random(900) as u32,
        memory_bytes: (512 << 20) + random(1 << 22),
        disk_read_bytes_per_s: random(100_000),
        disk_write_bytes_per_s: random(100_000),
        net_rx_bytes_per_s: random(1_000_000),
        net_tx_bytes_per_s: random(1_000_000),
    };
    SampleBatch { at: Timestamp(at), host: HostSample::default(), vms: (0..vms).map(vm).collect() }
}

fn store_and_now() -> (MetricStore, u64) {
    let clock = Clock::start();
    (MetricStore::new(clock), clock.timestamp().0)
}

#[test]
fn an_hour_of_samples_takes_under_120_kib_per_host_with_ten_vms() {
    let (store, now) = store_and_now();
    for host_number in 0..10 {
        for step in 0..360_u64 {
            store.push(host(host_number), batch(now - 3_590_000 + step * 10_000, 10));
        }
    }
    println!("{} bytes per host", store.bytes() / 10);
    assert!(store.bytes() / 10 < 120 << 10);
    let stored = store.range(host(7), Timestamp(0)).unwrap().batches;
    assert!(stored.len() >= 340, "{}", stored.len());
    assert_eq!(stored.last().unwrap().vms.len(), 10);
    assert!(stored.windows(2).all(|pair| pair[0].at < pair[1].at));
}

#[test]
fn expired_samples_are_not_returned() {
    let (store, now) = store_and_now();
    store.push(host(1), batch(now - RETENTION.0 - 60_000, 1));
    store.push(host(1), batch(now - 1_000, 1));
    let times = |since| -> Vec<u64> {
        let stored = store.range(host(1), Timestamp(since)).unwrap();
        stored.batches.iter().map(|batch| now - batch.at.0).collect()
    };
    assert_eq!(times(0), [1_000]);
    assert_eq!(times(now), [] as [u64; 0]);
    assert_eq!(store.range(host(2), Timestamp(0)), None);
}

#[test]
fn late_batches_are_ordered_and_duplicates_ignored() {
    let (store, now) = store_and_now();
    for back in [3_000, 1_000, 2_000, 3_000, 1_000] {
        store.push(host(1), batch(now - back, 1));
    }
    let stored = store.range(host(1), Timestamp(0)).unwrap().batches;
    let back: Vec<u64> = stored.iter().map(|batch| now - batch.at.0).collect();
    assert_eq!(back, [3_000, 2_000, 1_000]);
}

#[test]
fn future_timestamp_does_not_evict_samples() {
    let (store, now) = store_and_now();
    store.push(host(1), batch(now - 1_000, 1));
    store.push(host(1), batch(u64::MAX, 1));
    store.push(host(1), batch(now + 30_000, 1));
    let stored = store.range(host(1), Timestamp(0)).unwrap().batches;
    assert_eq!(stored.len(), 3);
}

#[test]
fn removed_hosts_free_their_memory() {
    let (store, now) = store_and_now();
    store.push(host(1), batch(now, 10));
    store.push(host(2), batch(now, 10));
    store.retain(|kept| kept == host(2));
    assert_eq!(store.range(host(1), Timestamp(0)), None);
    let left = store.bytes();
    assert!(left > 0);
    store.retain(|_| false);
    assert_eq!(store.bytes(), 0);
}

#[test]
fn large_range_is_downsampled_and_keeps_the_newest() {
    let (store, now) = store_and_now();
    for step in (0..90_u64).rev() {
        store.push(host(1), batch(now - step * 10_000, 1_000));
    }
    let stored = store.range(host(1), Timestamp(0)).unwrap();
    let samples: usize = stored.batches.iter().map(|batch| batch.vms.len()).sum();
    assert!(samples <= RESPONSE_SAMPLES_MAX + 1_000, "{samples}");
    assert_eq!(stored.batches.last().unwrap().at, Timestamp(now));
    let frame =
        novacron_protocol::encoding::codec::encode(&CallResponse::Metrics(Some(stored))).unwrap();
    assert!(frame.len() <= novacron_protocol::limits::FRAME_BYTES_MAX);
}

#[test]
fn samples_per_host_are_bounded() {
    let (store, now) = store_and_now();
    for step in 0..5_000_u64 {
        store.push(host(1), batch(now - 5_000 + step, 3));
    }
    let stored = store.range(host(1), Timestamp(0)).unwrap().batches;
    assert!(stored.len() <= 61 * 16, "{}", stored.len());
    assert_eq!(stored.last().unwrap().at, Timestamp(now - 1));
}

#[test]
fn memory_limit_evicts_from_the_sending_host() {
    let mut inner = SeriesByHost { hosts: BTreeMap::new(), bytes: BYTES_MAX };
    for step in 0..40 {
        inner.push(host(1), batch(1_000 + step, 10), Timestamp(0));
        assert!(inner.bytes <= BYTES_MAX);
    }
}

#[test]
fn largest_block_round_trips() {
    let mut batches: Vec<_> = (0..16).map(|at| batch(at, VMS_PER_HOST_MAX as u128)).collect();
    batches[3].vms.remove(7);
    batches[5].vms[0].memory_bytes = u64::MAX;
    assert!(block::SampleBlock::pack(&batches).unwrap().unpack() == batches);
}
