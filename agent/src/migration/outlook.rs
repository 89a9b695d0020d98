//! What is known of a guest's way before its hypervisor knows it: how fast it writes to its memory, which is
//! measured while the other host makes room, and what the link carries. The latter shows in the first seconds,
//! before anybody is slowed down; so that is also when a guest is found out that would have to be.

use std::time::Duration;

use novacron_agent_core::vm::journey::Guest;
use novacron_agent_core::vm::mirror::{HomeStretch, Lag, Mirror};
use novacron_protocol::migration::{MigrationProgress, outruns};
use novacron_protocol::vm::DesiredVm;
use novacron_protocol::wire::Class;
use novacron_protocol::{Bitrate, ByteCount, Millis, VmId};
use novacron_transport::Session;

use super::ask;
use crate::pool::Pool;

/// Of one guest that leaves.
#[derive(Debug, Clone)]
pub(super) struct Outlook {
    vm: VmId,
    memory: ByteCount,
    /// The one that the guest will be sent through.
    session: Session,
    /// `None` while it is being measured, zero where it cannot be.
    dirty_rate: Option<Bitrate>,
    /// When memory began to be sent, and what had been sent by then.
    memory_since: Option<(Millis, ByteCount)>,
    /// Since when the link has been full, and what had been sent by then.
    full_since: Option<(Millis, ByteCount)>,
    is_judged: bool,
    mirror: Mirror,
    home_stretch: HomeStretch,
}

/// How long the link has to be full before anything is concluded from what it carries.
const FULL_FOR: Duration = Duration::from_secs(3);
/// QEMU looks at 512 pages in each GiB, so that one page stands for 2 MiB a second. Fewer than four may be chance.
const DIRTY_RATE_MIN: Bitrate = Bitrate(4 * (2 << 20) * 8);

impl Outlook {
    /// Begins to measure the guest.
    pub(super) async fn begin(pool: &Pool, desired: &DesiredVm, session: Session) -> Self {
        let (vm, memory) = (desired.id, desired.spec.memory);
        let begun = match Guest::of(desired) {
            Guest::Running => ask(pool, move |it| it.measure_dirty_rate(vm)).await.is_ok(),
            Guest::Off => false,
        };
        let dirty_rate = if begun { None } else { Some(Bitrate::ZERO) };
        Self {
            vm,
            memory,
            session,
            dirty_rate,
            memory_since: None,
            full_since: None,
            is_judged: false,
            mirror: Mirror::default(),
            home_stretch: HomeStretch::default(),
        }
    }

    /// Adds to what the hypervisor says of its sending what it does not know yet.
    pub(super) async fn complete(
        &mut self,
        pool: &Pool,
        seen: MigrationProgress,
    ) -> MigrationProgress {
        let mut progress = seen;
        if progress.memory_total == ByteCount::ZERO {
            (progress.memory_total, progress.memory_left) = (self.memory, self.memory);
        }
        progress.bandwidth = match self.pace_of_memory(&seen) {
            Bitrate::ZERO => pace_of_disks(&seen).max(link(&self.session)),
            pace => pace,
        };
        if progress.dirty_rate == Bitrate::ZERO {
            progress.dirty_rate = self.dirty_rate(pool).await.unwrap_or_default();
        }
        progress
    }

    /// At which memory was sent so far. What the hypervisor says is of a tenth of a second, and jumps.
    fn pace_of_memory(&mut self, seen: &MigrationProgress) -> Bitrate {
        if seen.memory_sent == ByteCount::ZERO {
            return Bitrate::ZERO;
        }
        let (since, before) = *self.memory_since.get_or_insert((seen.elapsed, seen.memory_sent));
        match seen.elapsed.saturating_sub(since) {
            Millis::ZERO => seen.bandwidth,
            span => seen.memory_sent.saturating_sub(before) / Duration::from(span),
        }
    }

    /// Why the guest cannot leave as fast as it is, as soon as that is certain; says so once.
    pub(super) fn judge(&mut self, progress: &MigrationProgress) -> Option<String> {
        let link = link(&self.session);
        // A link that is not full holds nobody up, and later on the guest may have been slowed down already.
        if self.is_judged || link == Bitrate::ZERO || progress.rounds > 1 {
            self.full_since = None;
            return None;
        }
        let sent = sent(progress);
        let (since, before) = *self.full_since.get_or_insert((progress.elapsed, sent));
        let span = Duration::from(progress.elapsed.saturating_sub(since));
        let dirty_rate = self.dirty_rate.filter(|rate| *rate >= DIRTY_RATE_MIN)?;
        let carried = (sent.saturating_sub(before) / span).max(link);
        self.is_judged = span >= FULL_FOR && outruns(dirty_rate, carried);
        self.is_judged.then(|| {
            let [dirty, carried] = [dirty_rate, carried].map(|rate| rate * Duration::from_secs(1));
            format!(
                "the guest writes {dirty}/s to its memory, and the link to its new host carries {carried}/s: it \
                 would have to be slowed down a lot, which `vm migrate --slow-guest` allows"
            )
        })
    }

    /// Whether the copy of its disks lags so much behind the guest that it should write through.
    pub(super) async fn lag(&mut self, pool: &Pool, progress: &MigrationProgress) -> Option<Lag> {
        let vm = self.vm;
        let written = ask(pool, move |it| it.written(vm)).await.ok();
        let link = Bitrate((self.session.stats().path_bytes_per_s() * 8.0) as u64);
        let near_end = written.and_then(|it| self.home_stretch.handle_progress(progress, it, link));
        self.mirror.handle_progress(progress).or(near_end)
    }

    /// `None` while it is being measured.
    pub(super) async fn dirty_rate(&mut self, pool: &Pool) -> Option<Bitrate> {
        let vm = self.vm;
        if self.dirty_rate.is_none() {
            let asked = ask(pool, move |it| it.dirty_rate(vm)).await;
            self.dirty_rate = asked.unwrap_or(Some(Bitrate::ZERO));
        }
        self.dirty_rate
    }
}

/// Bytes of the guest that have left so far, as they were before they were compressed.
fn sent(seen: &MigrationProgress) -> ByteCount {
    seen.disk_total.saturating_sub(seen.disk_left) + seen.memory_sent
}

/// What got to the other host so far, expanded: memory will shrink on its way as they do.
fn pace_of_disks(seen: &MigrationProgress) -> Bitrate {
    match seen.disk_total.saturating_sub(seen.disk_left) {
        ByteCount::ZERO => Bitrate::ZERO,
        sent => sent / Duration::from(seen.elapsed),
    }
}

/// What the link carries while it is full; nothing is known of one that could carry more.
fn link(session: &Session) -> Bitrate {
    let stats = session.stats();
    match stats.classes[Class::Migration as usize].queued_bytes {
        0 => Bitrate::ZERO,
        _ => stats.bandwidth,
    }
}
