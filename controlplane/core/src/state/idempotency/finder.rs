//! Finds which of a series of requests has an id: hash tables with linear probing, one for each [`IDS`] requests in a row.
//!
//! As with a [`Queue`](crate::store::queue::Queue), clones share everything and whoever adds copies nothing: a slot is written
//! once, and a clone passes over what was added behind its own end. Only where two clones each add something of their own is
//! the last table copied. Nothing is taken out of a table; it is given up as a whole.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicUsize};

use novacron_protocol::RequestId;

/// Of one table: a search ends at an empty one after two or three.
const SLOTS: usize = 2 * IDS;
const IDS: usize = 1 << 14;

/// Requests are numbered from 0, in their order.
#[derive(Clone, Default)]
pub(super) struct Finder {
    /// All full but the last.
    tables: Vec<Arc<Table>>,
    /// The numbers of the first request in them, and of the next to come.
    first: usize,
    next: usize,
}

struct Table {
    /// 0, or 16 bits of an id's hash above its place in this table, from 1.
    slots: Box<[AtomicU32]>,
    /// Places that any clone has taken.
    taken: AtomicUsize,
}

impl Finder {
    /// Numbers of requests that may have `id`; no other has.
    pub(super) fn candidates(&self, id: RequestId) -> impl Iterator<Item = usize> {
        let numbers = self.tables.iter().enumerate().flat_map(move |(at, table)| {
            table.places(id).map(move |place| self.first + at * IDS + place)
        });
        numbers.filter(|number| *number < self.next)
    }

    /// The next request has `id`.
    pub(super) fn push(&mut self, id: RequestId) {
        let place = self.next % IDS;
        if place == 0 {
            self.tables.push(Arc::new(Table::of((0..SLOTS).map(|_| 0), 0)));
        }
        let table = self.tables.last_mut().expect("the one that is not full is never given up");
        while table.taken.compare_exchange(place, place + 1, Relaxed, Relaxed).is_err() {
            *table = Arc::new(table.up_to(place));
        }
        let (home, tag) = hash(id);
        let free = table.slots_from(home).find(|slot| slot.load(Relaxed) == 0);
        free.expect("half of them stay empty").store(tag | (place as u32 + 1), Relaxed);
        self.next += 1;
    }

    /// Requests before the one with `number` need not be found any more.
    pub(super) fn forget_before(&mut self, number: usize) {
        while self.first + IDS <= number.min(self.next) {
            self.tables.remove(0);
            self.first += IDS;
        }
    }
}

impl Table {
    fn of(slots: impl Iterator<Item = u32>, taken: usize) -> Self {
        Self { slots: slots.map(AtomicU32::new).collect(), taken: taken.into() }
    }

    /// This as it was when `taken` places were. A search for one of those never passed a slot that was filled later.
    fn up_to(&self, taken: usize) -> Self {
        let slots = self.slots.iter().map(|slot| slot.load(Relaxed));
        Self::of(slots.map(|slot| if usize::from(slot as u16) <= taken { slot } else { 0 }), taken)
    }

    fn places(&self, id: RequestId) -> impl Iterator<Item = usize> {
        let (home, tag) = hash(id);
        let run = self.slots_from(home).map(|slot| slot.load(Relaxed)).take_while(|it| *it != 0);
        run.filter(move |slot| slot >> 16 == tag >> 16).map(|slot| usize::from(slot as u16) - 1)
    }

    fn slots_from(&self, home: usize) -> impl Iterator<Item = &AtomicU32> {
        self.slots[home..].iter().chain(&self.slots[..home])
    }
}

/// The slot where the search for `id` begins, and the upper half of one that has it. Fibonacci hashing (Knuth, volume 3,
/// section 6.4): ids are random, but for the time in their first bytes.
fn hash(id: RequestId) -> (usize, u32) {
    let id = u128::from_be_bytes(*id.as_bytes());
    let mixed = ((id >> 64) as u64 ^ id as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    ((mixed >> (64 - SLOTS.ilog2())) as usize, (mixed >> 16) as u32 & 0xFFFF_0000)
}

impl fmt::Debug for Finder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Finder").finish_non_exhaustive()
    }
}
