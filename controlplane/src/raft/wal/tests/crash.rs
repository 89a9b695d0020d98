//! Cuts the power at every disk operation of a random workload. The recovered WAL must match the
//! state before or after the interrupted step, and a flipped bit must be detected.

use std::sync::mpsc::{Receiver, channel};

use super::corruption::{flip_a_bit, live_files};
use super::faulty_disk::{MemoryDisk, SeededRng, Survival};
use super::*;

/// Number of WAL operations per random seed. Each seed starts on an empty disk, which keeps the
/// history that leads to a failure short.
const STEPS_PER_RUN: u64 = 50;

/// The expected contents of the WAL.
#[derive(Debug, Clone)]
struct WalModel(LoadedLog);

/// One WAL operation in the power-cut test's random workload.
#[derive(Debug, Clone)]
enum WalStep {
    Append {
        entries: Vec<RaftEntry>,
        hard_state: Option<HardState>,
    },
    /// Two appends that share one fsync.
    Batched {
        first: Vec<RaftEntry>,
        second: Vec<RaftEntry>,
    },
    Save(StoredSnapshot),
    Compact {
        snapshot: StoredSnapshot,
        cut: LogIndex,
    },
    Install {
        snapshot: StoredSnapshot,
        hard_state: HardState,
    },
    Restart,
}

impl WalModel {
    fn last(&self) -> (u64, u64) {
        let snapshot = &self.0.snapshot.meta;
        let last = self.0.entries.last().map(|entry| (entry.index.0, entry.term.0));
        last.unwrap_or((snapshot.index.0, snapshot.term.0))
    }

    fn append(&mut self, entries: &[RaftEntry]) {
        if let Some(first) = entries.first() {
            self.0.entries.retain(|entry| entry.index < first.index);
            self.0.entries.extend_from_slice(entries);
        }
    }

    fn apply(&mut self, step: &WalStep) {
        match step {
            WalStep::Append { entries, hard_state } => {
                self.append(entries);
                self.0.hard_state = hard_state.unwrap_or(self.0.hard_state);
            }
            WalStep::Batched { first, second } => {
                self.append(first);
                self.append(second);
            }
            WalStep::Save(_) | WalStep::Restart => {}
            WalStep::Compact { snapshot, .. } => {
                self.0.snapshot = snapshot.clone();
                self.0.entries.retain(|entry| entry.index > snapshot.meta.index);
            }
            WalStep::Install { snapshot, hard_state } => {
                self.0 = LoadedLog {
                    hard_state: *hard_state,
                    snapshot: snapshot.clone(),
                    entries: Vec::new(),
                };
            }
        }
        let base = self.0.snapshot.meta.index;
        self.0.hard_state.commit = self.0.hard_state.commit.max(base);
    }
}

fn random_entries(rng: &mut SeededRng, from: u64, term: u64) -> Vec<RaftEntry> {
    let lens = [0, 1, 100, 256, 480, 1_500, 5_000];
    let len = |rng: &mut SeededRng| lens[rng.below(lens.len() as u64) as usize];
    (from..from + 1 + rng.below(4)).map(|index| sized_entry(index, term, len(rng))).collect()
}

fn next_step(model: &WalModel, saved: &mut Option<StoredSnapshot>, rng: &mut SeededRng) -> WalStep {
    let (last, last_term) = model.last();
    let LoadedLog { hard_state, snapshot: newest, .. } = &model.0;
    let (commit, base) = (hard_state.commit.0, newest.meta.index.0);
    match rng.below(20) {
        0..=8 => {
            let entries = random_entries(rng, last + 1, hard_state.term.0);
            let commit = commit + rng.below(entries.last().unwrap().index.0 - commit + 1);
            let commits = rng.below(2) == 0;
            let next = HardState { commit: LogIndex(commit), ..*hard_state };
            WalStep::Append { entries, hard_state: commits.then_some(next) }
        }
        9..=11 => {
            // A leader of a later term overwrites uncommitted entries.
            let term = hard_state.term.0 + 1;
            let from = commit + 1 + rng.below(last - commit + 1);
            let entries = if rng.below(3) == 0 { vec![] } else { random_entries(rng, from, term) };
            let vote = (rng.below(2) == 0).then_some(MemberId(rng.below(3) + 1));
            let hard_state = HardState { term: Term(term), vote, commit: LogIndex(commit) };
            WalStep::Append { entries, hard_state: Some(hard_state) }
        }
        12..=13 => {
            let first = random_entries(rng, last + 1, hard_state.term.0);
            let from = first.last().unwrap().index.0 + 1 - rng.below(2);
            let second = random_entries(rng, from, hard_state.term.0);
            WalStep::Batched { first, second }
        }
        14..=15 if commit > base => {
            let index = base + 1 + rng.below(commit - base);
            let term = model.0.entries.iter().find(|entry| entry.index.0 == index).unwrap().term.0;
            let made = snapshot(index, term, rng.below(3_000) as usize);
            *saved = Some(made.clone());
            WalStep::Save(made)
        }
        16..=17 => match saved.take().filter(|saved| saved.meta.index.0 > base) {
            Some(saved) => {
                let cut = LogIndex(saved.meta.index.0.saturating_sub(rng.below(3)));
                WalStep::Compact { snapshot: saved, cut }
            }
            None => restart(saved),
        },
        18 => {
            *saved = None;
            let term = last_term.max(hard_state.term.0);
            let made = snapshot(last + 1 + rng.below(50), term, rng.below(3_000) as usize);
            let hard_state = HardState { term: Term(term), commit: made.meta.index, ..*hard_state };
            WalStep::Install { snapshot: made, hard_state }
        }
        _ => restart(saved),
    }
}

/// Returns the test step that reopens the WAL. Also clears `saved`, the snapshot that is on disk
/// but not yet recorded in the WAL, because reopening deletes such a snapshot.
fn restart(saved: &mut Option<StoredSnapshot>) -> WalStep {
    *saved = None;
    WalStep::Restart
}

fn do_step(store: &mut SegmentStore, disk: &MemoryDisk, step: &WalStep) {
    match step {
        WalStep::Append { entries, hard_state } => {
            store.append(entries, *hard_state);
            store.sync().unwrap();
        }
        WalStep::Batched { first, second } => {
            store.append(first, None);
            store.append(second, None);
            store.sync().unwrap();
        }
        WalStep::Save(snapshot) => store.snapshots().save(snapshot).unwrap(),
        WalStep::Compact { snapshot, cut } => {
            store.compact(&snapshot.meta, *cut);
            store.sync().unwrap();
        }
        WalStep::Install { snapshot, hard_state } => {
            store.install_snapshot(snapshot, *hard_state).unwrap();
        }
        WalStep::Restart => {
            *store = small_log(Arc::new(disk.clone()));
            store.load().unwrap();
        }
    }
}

/// Simulates power cuts after each operation on `disk`. The returned channel receives a copy of the
/// disk for each simulated cut.
fn images_of(disk: &MemoryDisk, seed: u64) -> Receiver<MemoryDisk> {
    let (image_tx, images) = channel();
    let mut rng = SeededRng::new(seed);
    disk.watch(move |disk| {
        for cut in [Survival::None, Survival::All, Survival::Random, Survival::Random] {
            let _ = image_tx.send(disk.after_power_cut(cut, &mut rng));
        }
    });
    images
}

/// Opens the WAL on `image`, a simulated disk after a power cut, and returns the recovered log.
/// Also checks that the WAL accepts further writes.
fn recover(image: &MemoryDisk) -> Result<LoadedLog, StoreError> {
    let mut store = small_log(Arc::new(image.clone()));
    let loaded = store.load()?;
    let last = WalModel(loaded.clone()).last().0;
    let next = sized_entry(last + 1, loaded.hard_state.term.0.max(1), 700);
    let term = loaded.hard_state.term.max(Term(1));
    store.append(std::slice::from_ref(&next), Some(HardState { term, ..loaded.hard_state }));
    store.sync()?;
    let again = small_log(Arc::new(image.clone())).load()?;
    assert_eq!(again.entries.last(), Some(&next), "writes after recovery must be durable");
    assert_eq!(again.entries.len(), loaded.entries.len() + 1);
    Ok(loaded)
}

/// Checks WAL recovery on `image`, a simulated disk that lost power during the operation `step`.
///
/// `before` and `after` are the expected logs without and with that operation. The recovered log
/// must equal one of them. If `step` appends entries, a partial append is also valid.
fn check(
    image: &MemoryDisk,
    before: &WalModel,
    after: &WalModel,
    step: &WalStep,
) -> Result<(), String> {
    let found = recover(image).map_err(|error| format!("not recovered: {error}"))?;
    if found == before.0 || found == after.0 {
        return Ok(());
    }
    let is_prefix = found.entries.iter().zip(&after.0.entries).all(|(found, after)| found == after);
    let acknowledged =
        before.0.entries.iter().filter(|entry| after.0.entries.contains(entry)).count();
    let is_between = matches!(step, WalStep::Append { .. } | WalStep::Batched { .. })
        && is_prefix
        && found.entries.len() >= acknowledged.min(after.0.entries.len())
        && found.snapshot == before.0.snapshot
        && found.hard_state.commit <= after.0.hard_state.commit;
    // A `Batched` step makes two appends, and the second may overwrite entries of the first. A
    // power cut may preserve only the first append, or part of it. Accept that outcome too.
    let is_batch_prefix = match step {
        WalStep::Batched { first, .. } => {
            let mut between = before.clone();
            between.append(first);
            found.entries.iter().zip(&between.0.entries).all(|(found, own)| found == own)
                && found.entries.len() >= before.0.entries.len()
        }
        _ => false,
    };
    if is_between || is_batch_prefix {
        return Ok(());
    }
    let [before, after] = [&before.0, &after.0].map(summarize);
    Err(format!("found  {}\nbefore {before}\nafter  {after}", summarize(&found)))
}

/// Formats a Raft log's hard state, snapshot and entries as one line.
fn summarize(loaded: &LoadedLog) -> String {
    let LoadedLog { hard_state, snapshot, entries } = loaded;
    let (base, bytes) = (snapshot.meta.index, snapshot.state.len());
    let of = |entry: &RaftEntry| format!("{}@{}:{}", entry.index, entry.term, entry.data.len());
    let entries: Vec<String> = entries.iter().map(of).collect();
    format!("{hard_state:?} snapshot {base} ({bytes} bytes) {}", entries.join(" "))
}

fn run_seed(seed: u64, steps: u64) -> u64 {
    let mut rng = SeededRng::new(seed);
    let disk = MemoryDisk::default();
    let mut store = create_small(Arc::new(disk.clone()));
    let mut model = WalModel(LoadedLog::default());
    let start = HardState { term: Term(1), ..HardState::default() };
    store.append(&[], Some(start));
    store.sync().unwrap();
    model.0.hard_state = start;
    let mut saved = None;
    let mut checked = 0;
    for number in 0..steps {
        let step = next_step(&model, &mut saved, &mut rng);
        let mut after = model.clone();
        after.apply(&step);
        let images = images_of(&disk, seed ^ (number << 32));
        do_step(&mut store, &disk, &step);
        disk.unwatch();
        for image in images.try_iter() {
            checked += 1;
            if let Err(why) = check(&image, &model, &after, &step) {
                panic!("seed {seed}, step {number}:\n{why}");
            }
        }
        model = after;
        let mut rng = SeededRng::new(seed ^ number);
        let settled = disk.after_power_cut(Survival::None, &mut rng);
        let found = recover(&settled).unwrap();
        let (found, acknowledged) = (summarize(&found), summarize(&model.0));
        assert_eq!(found, acknowledged, "seed {seed}, step {number}");
        let parts = live_files(&settled);
        flip_a_bit(&settled, &parts[rng.below(parts.len() as u64) as usize], &mut rng);
    }
    checked
}

#[test]
fn acknowledged_writes_survive_every_power_cut() {
    run_steps(100);
}

mod long {
    #[test]
    fn acknowledged_writes_survive_every_power_cut() {
        super::run_steps(2_000);
    }
}

/// Runs the power-cut test for `default_steps` WAL operations, unless `NOVACRON_STEPS` gives
/// another number.
fn run_steps(default_steps: u64) {
    let number = |name, default| {
        std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let (steps, first_seed): (u64, u64) =
        (number("NOVACRON_STEPS", default_steps), number("NOVACRON_SEED", 1));
    let mut images = 0;
    for run in 0..steps.div_ceil(STEPS_PER_RUN) {
        images += run_seed(first_seed + run, STEPS_PER_RUN);
    }
    println!("{steps} steps, {images} images, seeds from {first_seed}");
    assert!(images > steps, "a step changes the disk");
}
