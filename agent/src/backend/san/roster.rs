//! How the hosts of a SAN pool take turns, and tell each other which volumes they can write to.
//!
//! Each registered host owns one slot on the device, and writes only there. A slot has a flag and a list.
//!
//! To lock the pool, a host sets its flag and then reads the others. It backs off if another is set, as in
//! Dekker's algorithm. No timeout ever grants the lock: a host that stalls with its flag set is fenced,
//! and only the slots of registered keys count. Clocks only decide when that is worth doing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, thread};

use novacron_protocol::{Digest, ObjectId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::lun::{BLOCK_BYTES, LunFile};
use super::reservation::{Reservations, conflict};

/// The most hosts that a pool can have.
const SLOTS: u64 = 128;
/// The flags begin here, relative to the start of the roster, with a block for each.
const FLAGS_OFFSET: u64 = 1 << 20;
const LISTS_OFFSET: u64 = 4 << 20;
const LIST_BYTES: usize = 128 << 10;
pub(super) const ROSTER_BYTES: u64 = LISTS_OFFSET + SLOTS * LIST_BYTES as u64;
/// The first byte of every key.
const KEY_MARK: u64 = 0x4e;
/// Interval at which the holder of the lock shows that it is at work.
const BEAT_INTERVAL: Duration = Duration::from_secs(3);
/// A holder that is silent for this long is fenced. Changing to another path takes up to 20 s.
const STALL_MAX: Duration = Duration::from_secs(30);
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const JOIN_ATTEMPTS: u32 = 5;

/// A reservation key. From the top, it has [`KEY_MARK`], the slot, 32 bits for the host, and 16 bits that
/// change at each registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct HostKey(pub(super) u64);

impl HostKey {
    fn new(slot: u64, host: u32) -> Self {
        Self(KEY_MARK << 56 | slot << 48 | u64::from(host) << 16 | random() & 0xffff)
    }

    fn slot(self) -> Option<u64> {
        Some(self.0 >> 48 & 0xff).filter(|slot| self.0 >> 56 == KEY_MARK && *slot < SLOTS)
    }

    const fn host(self) -> u32 {
        (self.0 >> 16) as u32
    }
}

/// What this host has seen of the others' flags.
#[derive(Debug, Default)]
pub(super) struct Observations(BTreeMap<HostKey, SeenFlag>);

#[derive(Debug, Clone, Copy)]
struct SeenFlag {
    /// A random number that changes at every write.
    beat: u64,
    since: Instant,
    /// Whether it is set, and its key is not known to be gone.
    is_set: bool,
}

impl Observations {
    /// Returns for how long `key` has not written its flag, as far as this host has seen.
    pub(super) fn silence(&self, key: HostKey) -> Duration {
        self.0.get(&key).map(|it| it.since.elapsed()).unwrap_or_default()
    }
}

/// The slots, as one registered host uses them. The methods block, and fail with a
/// [conflict](super::reservation::is_conflict) once this host has been fenced.
#[derive(Clone, Copy)]
pub(super) struct Roster<'a> {
    pub(super) file: &'a LunFile,
    pub(super) device: &'a dyn Reservations,
    pub(super) start: u64,
    pub(super) key: HostKey,
}

/// Whether a machine other than `host` is registered, or a program other than NovaCron.
pub(super) fn has_other_users(device: &dyn Reservations, host: ObjectId) -> io::Result<bool> {
    let host = host_bits(host)?;
    Ok(device.keys()?.into_iter().map(HostKey).any(|it| it.slot().is_none() || it.host() != host))
}

/// Returns the part of a [`HostKey`] that stands for `host`.
fn host_bits(host: ObjectId) -> io::Result<u32> {
    let digest = Digest::of(host.to_string().as_bytes()).to_string();
    u32::from_str_radix(&digest[..8], 16).map_err(io::Error::other)
}

/// Registers `host` with a new key and a slot of its own. That lets the host write again, so none of its
/// earlier writers may be able to.
pub(super) fn join(device: &dyn Reservations, host: ObjectId) -> io::Result<HostKey> {
    let host = host_bits(host)?;
    let (mut first, mut keys) = (u64::from(host), device.keys()?);
    for _ in 0..JOIN_ATTEMPTS {
        let is_free = |keys: &BTreeSet<u64>, slot| {
            !keys
                .iter()
                .map(|it| HostKey(*it))
                .any(|it| it.slot() == Some(slot) && it.host() != host)
        };
        let Some(slot) = (0..SLOTS).map(|it| (first + it) % SLOTS).find(|it| is_free(&keys, *it))
        else {
            return Err(io::Error::other(format!("{SLOTS} hosts are registered already")));
        };
        let key = HostKey::new(slot, host);
        device.register(key.0)?;
        // Of two hosts that choose one slot, at least the later sees the other.
        keys = device.keys()?;
        if is_free(&keys, slot) {
            device.reserve(key.0)?;
            // Paths that are down or gone still have earlier keys.
            let is_earlier = |it: &HostKey| it.slot().is_some() && it.host() == host && *it != key;
            for earlier in keys.iter().map(|it| HostKey(*it)).filter(is_earlier) {
                fence(device, key, earlier)?;
            }
            return Ok(key);
        }
        first = random() % SLOTS;
    }
    Err(io::Error::other("other hosts keep choosing the same slot"))
}

/// Returns once the device takes no write from `victim`.
pub(super) fn fence(device: &dyn Reservations, key: HostKey, victim: HostKey) -> io::Result<()> {
    let preempted = device.preempt(key.0, victim.0);
    if !registered(device, key)?.contains(&victim) {
        return Ok(());
    }
    preempted.and(Err(io::Error::other(format!("the device keeps the key {:#x}", victim.0))))
}

/// Returns the keys besides `own`, which must be registered: a device that has lost all keys fences nobody.
pub(super) fn registered(device: &dyn Reservations, own: HostKey) -> io::Result<BTreeSet<HostKey>> {
    let mut keys = BTreeSet::from_iter(device.keys()?.into_iter().map(HostKey));
    if keys.remove(&own) { Ok(keys) } else { Err(conflict()) }
}

/// Empties the slots of a new roster at `start`.
pub(super) fn clear(file: &LunFile, start: u64) -> io::Result<()> {
    file.write(start + FLAGS_OFFSET, &vec![0; SLOTS as usize * BLOCK_BYTES])
}

impl Roster<'_> {
    /// Runs `work` while no other host that can write holds the lock.
    pub(super) fn with_lock<T>(
        &self,
        seen: &mut Observations,
        work: impl FnOnce(&Observations) -> T,
    ) -> io::Result<T> {
        let result = self.lock(seen).map(|()| {
            let (done_tx, done_rx) = mpsc::channel::<()>();
            thread::scope(|threads| {
                threads.spawn(move || {
                    while done_rx.recv_timeout(BEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                        let _ = self.write_flag(true);
                    }
                });
                let _done = done_tx;
                work(seen)
            })
        });
        // If this fails, the next lock or a fence does it.
        let _ = self.write_flag(false);
        result
    }

    fn lock(&self, seen: &mut Observations) -> io::Result<()> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while Instant::now() < deadline {
            self.write_flag(true)?;
            self.observe(seen)?;
            if seen.0.values().all(|it| !it.is_set) {
                return Ok(());
            }
            self.write_flag(false)?;
            let keys = registered(self.device, self.key)?;
            for (key, flag) in seen.0.iter_mut().filter(|(_, it)| it.is_set) {
                flag.is_set = keys.contains(key);
                if flag.is_set && flag.since.elapsed() > STALL_MAX {
                    eprintln!(
                        "fencing the host with key {:#x}, which has stalled with the lock",
                        key.0
                    );
                    fence(self.device, self.key, *key)?;
                }
            }
            thread::sleep(Duration::from_millis(20 + random() % 200));
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "other hosts keep the pool locked"))
    }

    fn observe(&self, seen: &mut Observations) -> io::Result<()> {
        let blocks = self.file.read(self.start + FLAGS_OFFSET, SLOTS as usize * BLOCK_BYTES)?;
        let flags = blocks.chunks(BLOCK_BYTES).zip(0..).filter_map(|(block, slot)| {
            let [key, beat, is_set] = words(block);
            let key = Some(HostKey(key)).filter(|it| it.slot() == Some(slot) && *it != self.key)?;
            let known = seen.0.get(&key).copied().filter(|it| it.beat == beat);
            Some((
                key,
                known.unwrap_or(SeenFlag { beat, since: Instant::now(), is_set: is_set != 0 }),
            ))
        });
        seen.0 = flags.collect();
        Ok(())
    }

    fn write_flag(&self, is_set: bool) -> io::Result<()> {
        let offset =
            self.start + FLAGS_OFFSET + self.key.slot().unwrap_or_default() * BLOCK_BYTES as u64;
        self.file.write(
            offset,
            [self.key.0, random(), is_set.into()].map(u64::to_le_bytes).as_flattened(),
        )
    }

    /// Durably replaces this host's list. Needs the lock.
    pub(super) fn write_list(&self, list: &impl Serialize) -> io::Result<()> {
        let json = serde_json::to_vec(list)?;
        let header = [self.key.0, json.len() as u64, checksum(&json)].map(u64::to_le_bytes);
        let bytes = [header.as_flattened(), &json].concat();
        if bytes.len() > LIST_BYTES {
            return Err(io::Error::other("this host uses too many of the pool's disks"));
        }
        self.file.write(self.list_offset(self.key), &bytes)?;
        self.file.flush()
    }

    /// Returns the list of each other registered host. It is `None` if a crash has torn it. Needs the lock.
    pub(super) fn read_lists<T: DeserializeOwned>(&self) -> io::Result<Vec<(HostKey, Option<T>)>> {
        let mut lists = Vec::new();
        for key in registered(self.device, self.key)?.into_iter().filter(|it| it.slot().is_some()) {
            let bytes = self.file.read(self.list_offset(key), LIST_BYTES)?;
            let header @ [writer, len, sum] = words(&bytes);
            let json =
                bytes[size_of_val(&header)..].get(..len as usize).filter(|it| checksum(it) == sum);
            // A host that has just registered writes nothing until it has had the lock.
            if writer == key.0 {
                lists.push((key, json.and_then(|it| serde_json::from_slice(it).ok())));
            }
        }
        Ok(lists)
    }

    fn list_offset(&self, key: HostKey) -> u64 {
        self.start + LISTS_OFFSET + key.slot().unwrap_or_default() * LIST_BYTES as u64
    }
}

fn words(bytes: &[u8]) -> [u64; 3] {
    let (words, _) = bytes.as_chunks();
    [0, 1, 2].map(|at| u64::from_le_bytes(words[at]))
}

fn checksum(bytes: &[u8]) -> u64 {
    words(blake3::hash(bytes).as_bytes())[0]
}

fn random() -> u64 {
    Uuid::new_v4().as_u64_pair().1
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use parking_lot::Mutex;

    use super::*;

    /// One host's path to a device. The tests on stock hosts have real ones.
    struct ModelPath<'a>(&'a Mutex<BTreeMap<u128, u64>>, u128);

    impl Reservations for ModelPath<'_> {
        fn keys(&self) -> io::Result<BTreeSet<u64>> {
            Ok(self.0.lock().values().copied().collect())
        }

        fn register(&self, key: u64) -> io::Result<()> {
            self.0.lock().insert(self.1, key);
            Ok(())
        }

        fn reserve(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn preempt(&self, _: u64, victim: u64) -> io::Result<()> {
            self.0.lock().retain(|_, key| *key != victim);
            Ok(())
        }
    }

    fn file() -> LunFile {
        let file = tempfile::tempfile().unwrap();
        file.set_len(ROSTER_BYTES).unwrap();
        file.into()
    }

    fn joined<'a>(file: &'a LunFile, path: &'a ModelPath<'_>) -> Roster<'a> {
        let key = join(path, ObjectId::from_uuid(Uuid::from_u128(path.1))).unwrap();
        Roster { file, device: path, start: 0, key }
    }

    #[test]
    fn every_host_gets_its_own_slot_until_none_is_left() {
        let (file, keys) = (file(), Mutex::default());
        let slots = (0..SLOTS).map(|host| joined(&file, &ModelPath(&keys, host.into())).key.slot());
        assert_eq!(BTreeSet::from_iter(slots).len() as u64, SLOTS);
        joined(&file, &ModelPath(&keys, 7));
        assert!(join(&ModelPath(&keys, 999), ObjectId::from_uuid(Uuid::max())).is_err());
    }

    #[test]
    fn one_host_at_a_time_holds_the_lock() {
        let (file, keys, is_held) = (&file(), &Mutex::default(), &AtomicBool::new(false));
        let contend = move |host| {
            let (path, mut seen) = (ModelPath(keys, host), Observations::default());
            let roster = joined(file, &path);
            for _ in 0..10 {
                let work = |_: &Observations| {
                    assert!(!is_held.swap(true, Ordering::SeqCst));
                    thread::sleep(Duration::from_millis(2));
                    is_held.store(false, Ordering::SeqCst);
                };
                roster.with_lock(&mut seen, work).unwrap();
            }
        };
        thread::scope(|threads| (0..4).for_each(|host| drop(threads.spawn(move || contend(host)))));
    }

    #[test]
    fn stalled_holder_is_fenced_before_the_lock_is_taken_and_its_list_stops_counting() {
        let (file, keys, mut seen) = (file(), Mutex::default(), Observations::default());
        let paths = [1, 2].map(|host| ModelPath(&keys, host));
        let [stalled, other] = paths.each_ref().map(|path| joined(&file, path));
        stalled.write_flag(true).unwrap();
        stalled.write_list(&[5]).unwrap();
        assert_eq!(other.read_lists().unwrap(), [(stalled.key, Some([5]))]);
        other.observe(&mut seen).unwrap();
        seen.0.values_mut().for_each(|it| it.since -= STALL_MAX);
        let lists = other.with_lock(&mut seen, |_| other.read_lists::<[u8; 1]>());
        assert_eq!(lists.unwrap().unwrap(), []);
        assert!(stalled.read_lists::<[u8; 1]>().is_err());
    }
}
