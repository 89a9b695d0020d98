//! Runs a seeded random sequence of VM operations on real QEMU. After each step, `vm show`,
//! libvirt and the guest must agree with a model.
//!
//! `NOVACRON_STEPS` and `NOVACRON_SEED` in the environment select the sequence.
//! `NOVACRON_MIGRATE_EVERY=N` adds a migration and a restart after every N steps.

mod backups;
mod checks;
mod faults;
mod state;
mod steps;

use std::collections::BTreeMap;
use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_protocol::storage::encryption::VmEncryption;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt as _, SeedableRng};
use state::Model;
use steps::{FAULT_WEIGHTS, Verb, WEIGHTS};

const STEPS: u64 = 30;
const SEED: u64 = 1;

/// Runs `steps` random steps, and migrates and restarts the VM after every `migrate_every` of them.
fn run_sequence(steps: u64, seed: u64, migrate_every: u64) -> Result<()> {
    let name = format!("mod{}", seed % 1000);
    let plan = Plan { name, members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let mut model = Model::create(lab, StdRng::seed_from_u64(seed))?;
        model.check()?;
        let mut counts = BTreeMap::<Verb, u32>::new();
        for done in 1..=steps {
            let verb = choose(&mut model, &WEIGHTS, &mut counts)?;
            step(&mut model, verb, seed)?;
            if done.is_multiple_of(migrate_every) {
                migrate_and_restart(&mut model, seed)?;
            }
        }
        println!("{counts:?}");
        if (steps, seed) == (STEPS, SEED) {
            assert_eq!(counts.len(), WEIGHTS.len(), "the default sequence must use every verb");
        }
        Ok(())
    })
}

/// Runs at least `steps` random steps, including every verb and fault, with backups between them.
/// Then restores every backup.
fn run_with_backups(steps: u64, seed: u64, is_encrypted: bool) -> Result<()> {
    let name = format!("modb{}{}", if is_encrypted { "e" } else { "" }, seed % 1000);
    let plan = Plan { name, members: 1, hosts: 2, driver: Driver::Qemu };
    testing::as_root(CpuLoad::High, || {
        let mut lab = Lab::lay_out_for_test(plan)?;
        if is_encrypted { lab.start_encrypted() } else { lab.start() }?;
        lab.add_repository()?;
        let mut model = Model::create(&mut lab, StdRng::seed_from_u64(seed))?;
        model.check()?;
        let (weights, mut counts) = ([&WEIGHTS[..], &FAULT_WEIGHTS].concat(), BTreeMap::new());
        while counts.len() < weights.len() || u64::from(counts.values().sum::<u32>()) < steps {
            if model.rng.random_bool(0.7) {
                step(&mut model, Verb::Backup, seed)?;
                // Only a dirty bitmap records this write, so a verb that loses it is noticed.
                if model.allows(Verb::Write) && model.rng.random_bool(0.8) {
                    step(&mut model, Verb::Write, seed)?;
                }
            }
            let verb = choose(&mut model, &weights, &mut counts)?;
            step(&mut model, verb, seed)?;
        }
        step(&mut model, Verb::Backup, seed)?;
        println!("{counts:?}");
        model.restore_all_backups()?;
        wait::for_true("the report of the encrypted VMs", Duration::from_secs(60), || {
            let vms = lab.fleet().vms()?;
            Ok(vms
                .iter()
                .all(|vm| vm.encryption == is_encrypted.then_some(VmEncryption::Encrypted)))
        })?;
        lab.take_down()
    })
}

/// Picks a verb that the VM's state allows, and counts it.
fn choose(
    model: &mut Model<'_>,
    weights: &[(Verb, u32)],
    counts: &mut BTreeMap<Verb, u32>,
) -> Result<Verb> {
    let allowed: Vec<_> = weights.iter().copied().filter(|it| model.allows(it.0)).collect();
    // Prefer verbs that have not run yet, so that a short sequence covers all of them.
    // `Start` and `DeleteSnapshot` get a smaller boost, so that verbs that need a stopped
    // VM or a snapshot run first.
    let weight = |&(verb, weight): &(Verb, u32)| match verb {
        _ if counts.contains_key(&verb) => weight,
        Verb::Start | Verb::DeleteSnapshot => weight * 4,
        _ => weight * 1000,
    };
    let verb = allowed.choose_weighted(&mut model.rng, weight)?.0;
    *counts.entry(verb).or_default() += 1;
    Ok(verb)
}

/// Checks that the VM can still migrate and start, and then restores its power state.
fn migrate_and_restart(model: &mut Model<'_>, seed: u64) -> Result<()> {
    let verbs: &[Verb] = match model.power {
        VmStatus::Stopped => &[Verb::Migrate, Verb::Start, Verb::Stop],
        VmStatus::Paused => &[Verb::Migrate, Verb::Stop, Verb::Start, Verb::Pause],
        _ => &[Verb::Migrate, Verb::Stop, Verb::Start],
    };
    verbs.iter().try_for_each(|&verb| step(model, verb, seed))
}

fn step(model: &mut Model<'_>, verb: Verb, seed: u64) -> Result<()> {
    model.step += 1;
    let title = format!("seed {seed}, step {}: {verb:?} while {}", model.step, model.power);
    let started = Instant::now();
    model.apply(verb).and_then(|()| model.check()).with_context(|| title.clone())?;
    println!("{title}: {} ms", started.elapsed().as_millis());
    Ok(())
}

mod long {
    use super::*;

    fn setting(name: &str, default: u64) -> Result<u64> {
        Ok(env::var(name).map_or(Ok(default), |text| text.parse())?)
    }

    #[test]
    fn complete_backups_restore_bit_for_bit_after_random_operations_and_crashes() -> Result<()> {
        run_with_backups(setting("NOVACRON_STEPS", STEPS)?, setting("NOVACRON_SEED", SEED)?, false)
    }

    #[test]
    fn encrypted_vms_survive_random_operations_and_crashes() -> Result<()> {
        run_with_backups(setting("NOVACRON_STEPS", STEPS)?, setting("NOVACRON_SEED", SEED)?, true)
    }

    #[test]
    fn random_operations_keep_spec_libvirt_and_guest_in_agreement() -> Result<()> {
        let (steps, seed) = (setting("NOVACRON_STEPS", STEPS)?, setting("NOVACRON_SEED", SEED)?);
        run_sequence(steps, seed, setting("NOVACRON_MIGRATE_EVERY", steps)?)
    }

    #[test]
    fn vm_migrates_and_starts_after_every_operation() -> anyhow::Result<()> {
        super::run_sequence(16, 2, 1)
    }
}
