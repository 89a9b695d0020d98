//! Shares one direction of a site's uplink among its large transfers, by their deadlines.
//!
//! Transfers share the link equally, through congestion control, for as long as the forecast says that
//! they will all be in time. Otherwise the most urgent one gets the link, and the others a trickle.
//! A transfer that cannot be in time anyway gives way to those that it would make late, by the algorithm
//! of Moore and Hodgson (Moore, Management Science 15, 1968).

use std::time::Duration;

use novacron_protocol::{Bitrate, ByteCount};

use super::{LimitedBy, Pba};

/// Sharing is safe if it would meet a deadline with this part of the forecast, because the link can
/// fade and new transfers arrive.
const CAUTION: f64 = 0.25;
/// A late transfer may use this part of the spare time of a transfer that is in time.
const SLACK_SHARE: f64 = 0.5;
/// The part of the link that held transfers keep together, so that none times out.
const TRICKLE_PART: u64 = 16;
/// The short-term forecast covers this long. The link's mean applies afterwards.
const NEAR: Duration = Duration::from_secs(10);
/// The time constant of that mean.
const MEAN_SPAN: Duration = Duration::from_secs(600);
/// Caps are looked up in steps of this length, for two days. The last step lasts for ever.
const STEP: Duration = Duration::from_secs(900);
const STEPS: u32 = 192;
/// If the urgent transfer has not gained after this long, the link is not what limits it.
const TRIAL: Duration = Duration::from_secs(10);
const GAIN_MIN: f64 = 1.2;
/// Time for which no transfer is held after that.
const RELEASE: Duration = Duration::from_secs(30);

/// A transfer in progress.
#[derive(Debug, Clone, Copy)]
pub struct PendingTransfer<K> {
    pub key: K,
    pub remaining: Option<ByteCount>,
    pub due_in: Option<Duration>,
    /// The rate in the last second.
    pub rate: Bitrate,
    /// Whether it keeps its equal share while another transfer is urgent.
    pub is_exempt: bool,
}

/// The decision on one transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransferPlan {
    pub rate_max: Option<Bitrate>,
    /// `None` if its size or the bandwidth is unknown.
    pub ends_in: Option<Duration>,
    /// Whether it is expected to miss its deadline.
    pub is_late: bool,
}

/// The forecast of one link, and the transfer that has priority on it.
#[derive(Debug)]
pub struct TransferQueue<K> {
    pba: Pba,
    /// The link's mean bandwidth while it was busy and below its cap, in bytes per second, and the
    /// time that this mean covers.
    mean: (f64, Duration),
    planned_at: Duration,
    expected: Option<Bitrate>,
    head: Option<HeadTrial<K>>,
    released_until: Duration,
}

/// Measures whether holding the others helps the transfer `key`.
#[derive(Debug)]
struct HeadTrial<K> {
    key: K,
    since: Duration,
    /// Its rate while it shared the link, in bytes per second.
    shared_rate: f64,
    moved_bytes: f64,
}

/// Bytes per second until each time, in ascending order.
struct Outlook(Vec<(f64, f64)>);

impl Outlook {
    fn steps(&self) -> impl Iterator<Item = (f64, f64, f64)> {
        let starts = std::iter::once(0.0).chain(self.0.iter().map(|step| step.0));
        starts.zip(&self.0).map(|(from, &(until, rate))| (from, until, rate))
    }

    fn bytes_within(&self, time: Duration) -> f64 {
        let steps = self.steps().take_while(|step| step.0 < time.as_secs_f64());
        steps.map(|(from, until, rate)| (until.min(time.as_secs_f64()) - from) * rate).sum()
    }

    fn time_for(&self, mut bytes: f64) -> Option<Duration> {
        for (from, until, rate) in self.steps().filter(|step| step.2 > 0.0) {
            if bytes <= (until - from) * rate {
                return Duration::try_from_secs_f64(from + bytes / rate).ok();
            }
            bytes -= (until - from) * rate;
        }
        None
    }
}

impl<K> Default for TransferQueue<K> {
    fn default() -> Self {
        Self {
            pba: Pba::new(),
            mean: (0.0, Duration::ZERO),
            planned_at: Duration::ZERO,
            expected: None,
            head: None,
            released_until: Duration::ZERO,
        }
    }
}

impl<K: Copy + PartialEq> TransferQueue<K> {
    /// Returns a plan for each of `transfers`. Call it about once a second while there are any. `cap`
    /// gives the site's rate cap at a time from now.
    pub fn plan(
        &mut self,
        now: Duration,
        transfers: &[PendingTransfer<K>],
        cap: impl Fn(Duration) -> Option<Bitrate>,
    ) -> Vec<TransferPlan> {
        let elapsed = now
            .saturating_sub(std::mem::replace(&mut self.planned_at, now))
            .min(Duration::from_secs(2));
        let total = Bitrate(transfers.iter().fold(0, |sum, it| it.rate.0.saturating_add(sum)));
        if !transfers.is_empty() {
            self.learn(now, elapsed, total, cap(Duration::ZERO));
        }
        let outlook = self.outlook(now, cap);
        self.expected = outlook.as_ref().map(|it| Bitrate((it.0[1].1 * 8.0) as u64));
        let mut plans = vec![TransferPlan::default(); transfers.len()];
        let Some(outlook) = outlook else { return plans };
        let size = |at: usize| transfers[at].remaining.map_or(f64::INFINITY, |it| it.0 as f64);
        let budgets =
            Vec::from_iter(transfers.iter().map(|it| Some(outlook.bytes_within(it.due_in?))));
        // The bytes that the link has carried when `at` ends, if it is shared equally by `all`.
        let shared = |at: usize, all: &[usize]| {
            all.iter().map(|other| size(*other).min(size(at))).sum::<f64>()
        };

        let mut rest = Vec::from_iter(0..transfers.len());
        let mut urgent = by_urgency(transfers, &budgets);
        let is_at_risk =
            |at: &usize| budgets[*at].is_some_and(|budget| shared(*at, &rest) > budget * CAUTION);
        urgent.truncate(urgent.iter().rposition(is_at_risk).map_or(0, |last| last + 1));
        if !self.may_hold(
            now,
            elapsed,
            urgent.first().filter(|_| transfers.len() > 1).map(|at| &transfers[*at]),
        ) {
            urgent.clear();
        }
        rest.retain(|at| !urgent.contains(at));

        let exempt = Vec::from_iter(rest.iter().copied().filter(|at| transfers[*at].is_exempt));
        let mut before = 0.0;
        for &at in &urgent {
            before += size(at);
            let beside = exempt.iter().map(|other| size(*other).min(before)).sum::<f64>();
            plans[at].ends_in = outlook.time_for(before + beside);
        }
        for &at in &rest {
            let waited = if transfers[at].is_exempt { before.min(size(at)) } else { before };
            plans[at].ends_in = outlook.time_for(waited + shared(at, &rest));
        }
        let trickle =
            Bitrate((outlook.0[0].1 * 8.0) as u64 / TRICKLE_PART / transfers.len().max(1) as u64);
        for (at, (plan, transfer)) in plans.iter_mut().zip(transfers).enumerate() {
            let is_held = !transfer.is_exempt && urgent.first().is_some_and(|head| *head != at);
            plan.rate_max = is_held.then_some(trickle);
            plan.is_late =
                transfer.due_in.is_some_and(|due| due.is_zero() || plan.ends_in > Some(due));
        }
        plans
    }

    /// Returns the bandwidth that the latest plan expected, if there was a forecast or a cap.
    pub fn expected(&self) -> Option<Bitrate> {
        self.expected
    }

    fn learn(&mut self, now: Duration, elapsed: Duration, total: Bitrate, cap: Option<Bitrate>) {
        let (mean, span) = &mut self.mean;
        let rate = total.0 as f64 / 8.0;
        // At its cap, the link says only that it can carry at least as much.
        let is_capped = cap.is_some_and(|cap| total.0 > cap.0 / 5 * 4);
        // A transfer can take a while to start, which says nothing about an unknown link.
        if total == Bitrate::ZERO && span.is_zero() {
            return;
        }
        self.pba.handle_sample(now, total, LimitedBy::Network);
        if !is_capped || rate > *mean {
            *span = (*span + elapsed).clamp(Duration::from_millis(1), MEAN_SPAN);
            *mean += (rate - *mean) * elapsed.div_duration_f64(*span);
        }
    }

    fn outlook(&self, now: Duration, cap: impl Fn(Duration) -> Option<Bitrate>) -> Option<Outlook> {
        let bytes_per_s = |rate: Bitrate| rate.0 as f64 / 8.0;
        let capped =
            |from: Duration, rate: f64| cap(from).map_or(rate, |cap| rate.min(bytes_per_s(cap)));
        let (near, far) = match self.mean {
            (_, span) if span < TRIAL => [bytes_per_s(cap(Duration::ZERO)?); 2].into(),
            (mean, _) => (bytes_per_s(self.pba.predict(now, NEAR / 2).bandwidth), mean),
        };
        let mut steps = vec![(NEAR.as_secs_f64(), capped(Duration::ZERO, near))];
        steps.extend(
            (0..STEPS).map(|step| ((STEP * (step + 1)).as_secs_f64(), capped(STEP * step, far))),
        );
        steps.push((f64::INFINITY, steps[steps.len() - 1].1));
        Some(Outlook(steps))
    }

    /// Returns whether to hold the other transfers for `head`. That is useless if a disk or a CPU limits it.
    fn may_hold(
        &mut self,
        now: Duration,
        elapsed: Duration,
        head: Option<&PendingTransfer<K>>,
    ) -> bool {
        let Some(head) = head.filter(|_| now >= self.released_until) else {
            self.head = None;
            return false;
        };
        let rate = head.rate.0 as f64 / 8.0;
        let Some(trial) = self.head.as_mut().filter(|trial| trial.key == head.key) else {
            self.head =
                Some(HeadTrial { key: head.key, since: now, shared_rate: rate, moved_bytes: 0.0 });
            return true;
        };
        trial.moved_bytes += rate * elapsed.as_secs_f64();
        let held_for = now.saturating_sub(trial.since);
        if held_for >= TRIAL
            && trial.moved_bytes <= trial.shared_rate * GAIN_MIN * held_for.as_secs_f64()
        {
            self.released_until = now + RELEASE;
        }
        now >= self.released_until
    }
}

/// Orders the transfers with a size and a deadline so that as many as possible are in time. `budgets` holds
/// the bytes that the link can carry until each deadline.
fn by_urgency<K>(transfers: &[PendingTransfer<K>], budgets: &[Option<f64>]) -> Vec<usize> {
    let known = |at: usize| {
        Some((transfers[at].due_in?, at, transfers[at].remaining?.0 as f64, budgets[at]?))
    };
    let mut by_deadline = Vec::from_iter((0..transfers.len()).filter_map(known));
    by_deadline.sort_by_key(|it| (it.0, it.1));
    let (mut order, mut late, mut total) = (Vec::<(usize, f64, f64)>::new(), Vec::new(), 0.0);
    for (_, at, size, budget) in by_deadline {
        order.push((at, size, budget));
        total += size;
        if total > budget
            && let Some(largest) =
                (0..order.len()).max_by(|a, b| order[*a].1.total_cmp(&order[*b].1))
        {
            total -= order[largest].1;
            late.push(order.remove(largest));
        }
    }
    // Behind all others, a late replica would wait for hours of backups, and grow meanwhile.
    for transfer in late {
        let (mut total, mut place) = (0.0, 0);
        for (position, (_, size, budget)) in order.iter().enumerate() {
            total += size;
            if transfer.1 > (budget - total) * SLACK_SHARE {
                place = position + 1;
            }
        }
        order.insert(place, transfer);
    }
    order.into_iter().map(|it| it.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One megabyte per second.
    const CAP: Bitrate = Bitrate(8_000_000);

    fn transfers(all: &[(u64, Option<u64>)]) -> Vec<PendingTransfer<usize>> {
        let transfer = |(key, &(mb, due_s)): (usize, &(u64, Option<u64>))| PendingTransfer {
            key,
            remaining: Some(ByteCount(mb * 1_000_000)),
            due_in: due_s.map(Duration::from_secs),
            rate: Bitrate(CAP.0 / all.len() as u64),
            is_exempt: false,
        };
        all.iter().enumerate().map(transfer).collect()
    }

    /// Returns whether each transfer is held, when it ends, and whether it is late.
    fn plan(all: &[(u64, Option<u64>)]) -> Vec<(bool, u64, bool)> {
        let plans = TransferQueue::default().plan(Duration::ZERO, &transfers(all), |_| Some(CAP));
        plans
            .iter()
            .map(|it| (it.rate_max.is_some(), it.ends_in.unwrap().as_secs(), it.is_late))
            .collect()
    }

    #[test]
    fn transfers_share_the_link_until_a_deadline_is_at_risk() {
        assert_eq!(plan(&[(10, Some(90)), (900, None)]), [(false, 20, false), (false, 910, false)]);
        assert_eq!(plan(&[(40, Some(60)), (900, None)]), [(false, 40, false), (true, 940, false)]);
    }

    #[test]
    fn hopeless_transfer_gives_way_and_is_reported() {
        let plans = plan(&[(50, Some(55)), (30, Some(60)), (25, Some(70))]);
        assert_eq!(plans, [(true, 105, true), (false, 30, false), (true, 55, false)]);
    }

    #[test]
    fn late_transfer_does_not_wait_for_one_with_time_to_spare() {
        let plans = plan(&[(70, Some(60)), (5_000, Some(8_000))]);
        assert_eq!(plans, [(false, 70, true), (true, 5_070, false)]);
    }

    #[test]
    fn end_follows_the_caps_of_later_hours() {
        let cap = |from: Duration| Some(if from < STEP { CAP } else { Bitrate(CAP.0 / 10) });
        let plans =
            TransferQueue::default().plan(Duration::ZERO, &transfers(&[(1_000, Some(1_200))]), cap);
        assert_eq!((plans[0].ends_in.unwrap().as_secs(), plans[0].is_late), (1_900, true));
    }

    #[test]
    fn others_are_released_if_the_urgent_transfer_does_not_gain() {
        let (mut queue, all) =
            (TransferQueue::default(), transfers(&[(40, Some(60)), (900, None)]));
        let mut is_held = |second| {
            queue.plan(Duration::from_secs(second), &all, |_| Some(CAP))[1].rate_max.is_some()
        };
        let held = Vec::from_iter((0..30).filter(|second| is_held(*second)));
        assert_eq!(held, Vec::from_iter(0..10));
    }
}
