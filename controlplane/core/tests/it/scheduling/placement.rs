//! Tests of scoring, the host index and the placement controller.

use std::collections::BTreeSet;
use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, ImageCommand, VmAction, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::forecast::{Forecaster, Forecasts, STEP_DEFAULT, UsageSample};
use novacron_controlplane_core::scheduler::{self, HostEvaluation, HostIndex};
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::HostInventory;
use novacron_protocol::scheduling::dedicated::DedicatedInventory;
use novacron_protocol::scheduling::rules::{
    AffinityRule, FailureDomain, SpreadRule, Taint, Toleration,
};
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::{ByteCount, Digest, HostId, ImageId, Labels, Timestamp, VcpuCount};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::fixture::{Fixture, host, image, name, new_image, new_vm, operation, vm};

const OTHER_IMAGE: ImageId = ImageId(Digest([7; 32]));

/// A cluster with two images and a host for each pair of vCPUs and GiB.
fn cluster(sizes: &[(u32, u64)]) -> Fixture {
    let mut lab = Fixture::new();
    let mut other = new_image();
    (other.name, other.boot.image, other.operation) = (name("other"), OTHER_IMAGE, operation(501));
    lab.apply(ImageCommand::Import(other)).unwrap();
    for (n, (cpus, gib)) in (1..).zip(sizes) {
        lab.add_host(n, *cpus, *gib);
    }
    lab
}

fn labels(text: &str) -> Labels {
    Labels::from_pairs(text.split_terminator(',')).unwrap()
}

fn sized(cpus: u32, gib: u64, policy: &str) -> VmSpec {
    let mut spec = VmSpec::new(VcpuCount(cpus), ByteCount::gib(gib), image());
    spec.placement.policy = Some(name(policy));
    spec
}

fn edit_host(lab: &mut Fixture, n: u128, edit: impl FnOnce(&mut HostInventory)) {
    let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
    edit(&mut inventory);
    lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
}

fn taint(lab: &mut Fixture, n: u128, soft: bool) {
    let mut manifest = Manifest::from(lab.state.host(host(n)).unwrap());
    manifest.spec.taints = vec![Taint { key: name("team"), value: None, soft }];
    lab.apply(Command::update(manifest, None)).unwrap();
}

/// Creates a VM and returns its number, unless it is rejected. An empty `stem` gives the VM a name
/// that is similar to no other.
fn create(lab: &mut Fixture, stem: &str, spec: VmSpec) -> Option<u128> {
    let n = u128::from(lab.index) + 1_000;
    let text = if stem.is_empty() { format!("v{n}x") } else { format!("{stem}-{n}") };
    let mut new = new_vm(n, &text);
    *new.spec = spec;
    lab.apply(VmCommand::Create(new)).ok().map(|_| n)
}

/// Creates a VM and places it on the host that the scheduler chooses.
fn schedule(lab: &mut Fixture, stem: &str, spec: VmSpec) -> Option<HostId> {
    let id = vm(create(lab, stem, spec).unwrap());
    let host = scheduler::choose(&lab.state, lab.state.vm(id).unwrap())?;
    lab.apply(VmCommand::Place { vm: id, host }).unwrap();
    Some(host)
}

/// Forecasts that every placed VM uses `permille` of its vCPUs.
fn forecast(lab: &Fixture, permille: u32) -> Forecasts {
    let mut forecaster = Forecaster::new(STEP_DEFAULT);
    let at = |step: u64| Timestamp((lab.index + step) * STEP_DEFAULT.0);
    for vm in lab.state.vms().filter(|vm| vm.status.host.is_some()) {
        for step in 0..=5 {
            let cpu_milli = vm.spec.cpus.0 * permille;
            forecaster.observe(vm, UsageSample { at: at(step), cpu_milli, memory_mib: None });
        }
    }
    forecaster.forecasts(at(5))
}

#[test]
fn balanced_spreads_up_to_a_quarter_of_each_host_and_then_packs() {
    for (policy, stem, expected) in [
        ("balanced", "", [1, 2, 1, 2, 1, 1]),
        ("balanced", "web", [1, 2, 1, 2, 1, 2]),
        ("spread", "", [1, 2, 1, 2, 1, 2]),
        ("pack", "web", [1; 6]),
    ] {
        let mut lab = cluster(&[(16, 16); 2]);
        let chosen = expected.map(|_| schedule(&mut lab, stem, sized(2, 2, policy)).unwrap());
        assert_eq!(chosen, expected.map(host), "{policy} {stem}");
    }
}

#[test]
fn balanced_keeps_whole_hosts_free_in_a_larger_cluster() {
    for (policy, fits) in [("balanced", true), ("spread", false)] {
        let mut lab = cluster(&[(16, 16); 8]);
        for _ in 0..52 {
            schedule(&mut lab, "", sized(2, 2, policy)).unwrap();
        }
        assert_eq!(schedule(&mut lab, "", sized(16, 16, policy)).is_some(), fits, "{policy}");
    }
}

#[test]
fn packing_strands_neither_cpus_nor_memory_nor_gpus() {
    let mut lab = cluster(&[(16, 32), (16, 32), (16, 128)]);
    edit_host(&mut lab, 1, |it| it.dedicated = DedicatedInventory::with_pool(name("gpu"), 2));
    assert_eq!(schedule(&mut lab, "", sized(4, 8, "pack")), Some(host(2)));
    assert_eq!(schedule(&mut lab, "", sized(3, 24, "pack")), Some(host(3)));
}

#[test]
fn image_decides_between_otherwise_equal_hosts() {
    let mut lab = cluster(&[(16, 16); 2]);
    let other = VmSpec { image: Some(OTHER_IMAGE), ..sized(1, 1, "balanced") };
    assert_eq!(schedule(&mut lab, "", sized(1, 1, "balanced")), Some(host(1)));
    assert_eq!(schedule(&mut lab, "", other.clone()), Some(host(2)));
    assert_eq!(schedule(&mut lab, "", other), Some(host(2)));
}

#[test]
fn soft_rules_and_taints_outweigh_the_strategy_but_exclude_no_host() {
    let mut lab = cluster(&[(4, 4); 3]);
    taint(&mut lab, 1, true);
    let mut spec = VmSpec { labels: labels("app=a"), ..sized(2, 2, "spread") };
    let (selector, topology) = (labels("app=a"), FailureDomain::Host);
    spec.placement.affinity.push(AffinityRule { selector, topology, weight: Some(10) });
    let chosen = [(); 5].map(|()| schedule(&mut lab, "web", spec.clone()).unwrap());
    assert_eq!(chosen, [2, 2, 3, 3, 1].map(host));
}

#[test]
fn busy_host_is_avoided_and_a_missing_forecast_is_stated() {
    let mut lab = cluster(&[(16, 16); 2]);
    edit_host(&mut lab, 1, |it| it.cpu.threads = 4);
    schedule(&mut lab, "", sized(4, 4, "pack")).unwrap();
    let new = vm(create(&mut lab, "", sized(1, 1, "pack")).unwrap());
    for (forecasts, best, text) in [
        (Forecasts::default(), 1, "no load forecast, so only reservations count"),
        (forecast(&lab, 100), 1, "its forecast peak CPU load"),
        (forecast(&lab, 1_000), 2, "no load forecast"),
    ] {
        let explained = scheduler::explain_with(&lab.state, lab.state.vm(new).unwrap(), &forecasts);
        let HostEvaluation::Feasible(score) = explained.hosts[0].1 else { panic!("{explained:?}") };
        assert!(score.parts[1].to_string().starts_with(text), "{score:?}");
        let mut controller = controller();
        controller.handle_forecasts(forecasts);
        assert_eq!(proposed(&mut controller, &lab), [host(best)]);
    }
}

fn controller() -> FleetController {
    FleetController::new(Duration::ZERO, Duration::from_secs(10))
}

/// Returns the hosts of the placements that the controller proposes, without applying them.
fn proposed(controller: &mut FleetController, lab: &Fixture) -> Vec<HostId> {
    let commands = controller.reconcile(Duration::ZERO, lab.clock(), &lab.state);
    let host = |command| match command {
        Command::Vm(VmCommand::Place { host, .. }) => Some(host),
        _ => None,
    };
    commands.into_iter().filter_map(host).collect()
}

#[test]
fn refused_vm_is_placed_as_soon_as_a_change_lets_it_fit() {
    let changes: [fn(&mut Fixture, u128); 4] = [
        |lab, _| edit_host(lab, 1, |it| it.capacity.cpus = VcpuCount(8)),
        |lab, _| _ = lab.add_host(2, 4, 4),
        |lab, pending| _ = lab.edit(pending, sized(1, 1, "pack"), 900).unwrap(),
        |lab, _| {
            lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
            lab.report(1, VmState::Absent, "").unwrap();
        },
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let (mut lab, mut controller) = (cluster(&[(4, 4)]), controller());
        lab.run_vm(1, "old", 1);
        let pending = create(&mut lab, "", sized(3, 1, "pack")).unwrap();
        assert_eq!(proposed(&mut controller, &lab), []);
        change(&mut lab, pending);
        assert_eq!(proposed(&mut controller, &lab).len(), 1, "case {case}");
        assert_eq!(proposed(&mut controller, &lab).len(), 1, "a lost command is proposed again");
    }
}

/// A cluster that changes at random.
struct RandomCluster {
    lab: Fixture,
    random: SplitMix64,
    hosts: u32,
    placed: Vec<u128>,
}

impl RandomCluster {
    fn below(&mut self, limit: u32) -> u32 {
        self.random.next_u32() % limit
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u32) as usize]
    }

    fn any_host(&mut self) -> u128 {
        (1 + self.below(self.hosts)).into()
    }

    fn add_host(&mut self) {
        self.hosts += 1;
        let (cpus, gib) = self.pick(&[(8, 16), (16, 16), (16, 64)]);
        self.lab.add_host(self.hosts.into(), cpus, gib);
        let pool = self.pick(&["", "", "", "", "gpu", "nic"]);
        edit_host(&mut self.lab, self.hosts.into(), |it| {
            it.cpu.threads = 2;
            if !pool.is_empty() {
                it.dedicated = DedicatedInventory::with_pool(name(pool), 2);
            }
        });
        self.relabel(self.hosts.into());
    }

    fn relabel(&mut self, n: u128) {
        let text =
            self.pick(&["", "ssd=y", "site=a,rack=1,ssd=y", "site=a,rack=2", "site=b,rack=1"]);
        self.lab.apply(self.lab.labelling(n, labels(text))).unwrap();
    }

    fn spec(&mut self) -> VmSpec {
        let (cpus, gib) = self.pick(&[(1, 1), (1, 1), (4, 16)]);
        let mut spec = sized(cpus, gib, self.pick(&["balanced", "pack", "spread"]));
        spec.image = Some(self.pick(&[image(), OTHER_IMAGE]));
        spec.labels = labels(self.pick(&["", "", "app=a", "app=b"]));
        for _ in 0..self.below(3) {
            let selector = labels(self.pick(&["app=a", "app=b"]));
            let topology =
                self.pick(&[FailureDomain::Host, FailureDomain::Rack, FailureDomain::Site]);
            let (weight, rules) = (self.pick(&[None, Some(3), Some(70)]), &mut spec.placement);
            match self.below(6) {
                0 => rules.affinity.push(AffinityRule { selector, topology, weight }),
                1 => rules.anti_affinity.push(AffinityRule { selector, topology, weight }),
                2 => {
                    spec.labels = selector.clone();
                    rules.spread.push(SpreadRule { selector, topology, max_skew: 1, weight });
                }
                3 => rules.tolerations = vec![Toleration { key: name("team"), value: None }],
                4 => spec.dedicated.devices = [(name("gpu"), 1)].into(),
                _ => spec.host_labels = labels("ssd=y"),
            }
        }
        spec
    }

    /// Changes a host or a VM. The state machine may reject the change.
    fn change(&mut self) {
        let (n, op) = (self.any_host(), u128::from(self.lab.index) + 100_000);
        let at = self.below(self.placed.len().max(1) as u32) as usize;
        match (self.below(16), self.placed.get(at).copied()) {
            (0, _) => self.add_host(),
            (1, _) => self.relabel(n),
            (kind @ (2 | 3), _) => taint(&mut self.lab, n, kind == 2),
            (4, _) => _ = self.lab.apply(HostCommand::Cordon { host: host(n), reason: "x".into() }),
            (5 | 6, _) => _ = self.lab.apply(HostCommand::Uncordon { host: host(n) }),
            (7..=9, Some(moved)) => {
                _ = self.lab.apply(VmCommand::Migrate {
                    vm: vm(moved),
                    to: Some(host(n)),
                    operation: operation(op),
                    expected: None,
                    auto_converge: false,
                });
            }
            (_, Some(deleted)) => {
                self.placed.swap_remove(at);
                if self
                    .lab
                    .act(deleted, VmAction::Delete { keep_disks: false, purge: false }, op)
                    .is_ok()
                {
                    self.lab.report(deleted, VmState::Absent, "").unwrap();
                }
            }
            (_, None) => {}
        }
    }
}

/// Compares one long-lived index, and the search without an index, with `explain`, which filters,
/// scores and sorts all hosts from scratch.
fn compare_with_brute_force(seeds: std::ops::Range<u64>) {
    let (mut placements, mut refusals) = (0, 0);
    for seed in seeds {
        let random = SplitMix64::seed_from_u64(seed);
        let mut world = RandomCluster { lab: cluster(&[]), random, hosts: 0, placed: Vec::new() };
        (0..[3, 10, 63, 140][seed as usize % 4]).for_each(|_| world.add_host());
        let (mut index, mut forecasts) = (HostIndex::default(), Forecasts::default());
        for round in 0..40 {
            world.change();
            if round % 15 == 14 {
                forecasts = forecast(&world.lab, 700);
                index.set_forecasts(forecasts.clone());
            }
            let created = ["", "web", "db"].map(|stem| {
                let spec = world.spec();
                create(&mut world.lab, stem, spec)
            });
            index.sync(&world.lab.state);
            for n in created.into_iter().flatten() {
                let excluded = BTreeSet::from([host(world.any_host())]);
                let plan = index.state().clone();
                let new = plan.vm(vm(n)).unwrap();
                let mut ranked = scheduler::explain_with(&plan, new, &forecasts).hosts;
                ranked.retain(|(_, it)| matches!(it, HostEvaluation::Feasible(_)));
                if forecasts.is_empty() {
                    assert_eq!(scheduler::choose(&plan, new), ranked.first().map(|it| it.0));
                }
                let best = ranked.iter().map(|it| it.0).find(|id| !excluded.contains(id));
                assert_eq!(index.choose(new, &excluded), best, "seed {seed}, round {round}");
                let Some(host) = best else {
                    refusals += 1;
                    continue;
                };
                index.assume_placed(vm(n), host);
                // Some commands get lost.
                if world.below(8) > 0
                    && world.lab.apply(VmCommand::Place { vm: vm(n), host }).is_ok()
                {
                    world.lab.report(n, VmState::Running, "").unwrap();
                    world.placed.push(n);
                    placements += 1;
                }
            }
        }
    }
    assert!(placements > 80 && refusals > 10, "{placements} placements, {refusals} refusals");
}

#[test]
fn index_makes_the_choices_of_brute_force() {
    compare_with_brute_force(0..3);
}

mod long {
    #[test]
    fn index_makes_the_choices_of_brute_force() {
        super::compare_with_brute_force(3..40);
    }
}
