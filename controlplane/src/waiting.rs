//! The machines that have asked this member to be claimed.
//!
//! Anyone may ask, so the list is bounded, stays in memory, and is never needed to admit a machine.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_protocol::wire::claim::{CLAIM_INTERVAL_MAX, ClaimCode, MachineFacts, WaitingMachine};
use parking_lot::Mutex;

const MACHINES_MAX: usize = 500;
/// Enough for a workshop that prepares many machines behind one router.
const MACHINES_PER_ADDRESS_MAX: usize = 50;
const TEXT_CHARS_MAX: usize = 64;
const TTL: Duration = Duration::from_millis(3 * CLAIM_INTERVAL_MAX.0);

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct WaitingMachines(Arc<Mutex<BTreeMap<ClaimCode, Arrival>>>);

#[derive(Debug)]
struct Arrival {
    facts: MachineFacts,
    address: IpAddr,
    obstacle: Option<String>,
    first: Instant,
    last: Instant,
}

impl WaitingMachines {
    /// Records a request, unless the list is full.
    pub(crate) fn record(
        &self,
        code: ClaimCode,
        facts: &MachineFacts,
        address: IpAddr,
        obstacle: Option<String>,
    ) {
        let (mut all, last) = (self.0.lock(), Instant::now());
        all.retain(|_, arrival| arrival.last.elapsed() < TTL);
        let first = all.remove(&code).map_or(last, |arrival| arrival.first);
        let neighbours = all.values().filter(|arrival| arrival.address == address).count();
        if all.len() < MACHINES_MAX && neighbours < MACHINES_PER_ADDRESS_MAX {
            let (model, serial) = (printable(&facts.model), printable(&facts.serial));
            let facts = MachineFacts { model, serial, ..*facts };
            all.insert(code, Arrival { facts, address, obstacle, first, last });
        }
    }

    pub(crate) fn remove(&self, code: ClaimCode) {
        self.0.lock().remove(&code);
    }

    pub(crate) fn list(&self) -> Vec<WaitingMachine> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, arrival)| arrival.last.elapsed() < TTL);
        let machine = |(code, arrival): (&ClaimCode, &Arrival)| WaitingMachine {
            code: *code,
            facts: arrival.facts.clone(),
            address: arrival.address,
            waiting_for: arrival.first.elapsed().into(),
            obstacle: arrival.obstacle.clone(),
        };
        recent.map(machine).collect()
    }
}

fn printable(text: &str) -> String {
    text.chars().filter(|it| it.is_ascii_graphic() || *it == ' ').take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use novacron_protocol::Digest;

    use super::*;

    #[test]
    fn a_flood_from_one_address_is_bounded_and_displaces_nobody() {
        let (waiting, code) =
            (WaitingMachines::default(), |n: u32| ClaimCode::of_key(Digest::of(&n.to_be_bytes())));
        let facts = MachineFacts { model: "\u{1b}[2J".repeat(999), ..MachineFacts::default() };
        for n in 0..2_000 {
            waiting.record(code(n), &facts, [192, 0, 2, 1].into(), None);
        }
        waiting.record(code(2_000), &facts, [192, 0, 2, 2].into(), None);
        let list = waiting.list();
        assert_eq!(list.len(), MACHINES_PER_ADDRESS_MAX + 1);
        assert!([0, 2_000].iter().all(|n| list.iter().any(|it| it.code == code(*n))));
        assert!(
            list[0].facts.model.len() == TEXT_CHARS_MAX && !list[0].facts.model.contains('\u{1b}')
        );
    }
}
