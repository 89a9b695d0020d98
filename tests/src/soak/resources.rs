//! Samples memory, file descriptors and disk use, and decides whether they level off.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};

use super::faults::UNINTERRUPTED;
use crate::lab::Lab;
use crate::lab::process::Daemon;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Memory,
    /// Memory of a daemon that faults restart, which varies with the time since its last start.
    RestartedMemory,
    Descriptors,
    /// A data directory without the parts below.
    Data,
    RaftLog,
    /// Metrics and audit records, whose retention is longer than any run.
    History,
    /// Disks, replicas and snapshots of all VMs, which move between hosts.
    VmFiles,
    /// Downloaded images, and the pages and disks that are cached after a migration.
    Caches,
    Backups,
}

impl Resource {
    fn label(self) -> &'static str {
        match self {
            Self::Memory => "RSS, KiB",
            Self::RestartedMemory => "RSS with restarts, KiB",
            Self::Descriptors => "descriptors",
            Self::Data => "data, KiB",
            Self::RaftLog => "Raft log, KiB",
            Self::History => "metrics and audit, KiB",
            Self::VmFiles => "VM files, KiB",
            Self::Caches => "caches, KiB",
            Self::Backups => "backups, KiB",
        }
    }

    /// Summarizes a third of the run. Files of VMs and backups come and go, so their minimum shows
    /// what is never freed. Caches may be empty at any time, so their maximum counts.
    fn level(self, samples: &[u64]) -> u64 {
        let mut sorted = samples.to_vec();
        sorted.sort_unstable();
        sorted[match self {
            Self::VmFiles | Self::Backups => 0,
            Self::Caches => sorted.len() - 1,
            _ => sorted.len() / 2,
        }]
    }

    /// Returns the highest acceptable level of the last third, given those of the other two.
    fn limit(self, first: u64, middle: u64) -> u64 {
        const MIB: u64 = 1024;
        middle
            + match self {
                Self::Memory => middle / 10 + 2 * MIB,
                Self::RestartedMemory => middle / 2,
                Self::Descriptors => 6,
                Self::Data | Self::Backups => 2 * MIB,
                // One more preallocated segment.
                Self::RaftLog => 17 * MIB,
                // History grows until its retention ends, but its growth must not accelerate.
                Self::History => 2 * middle.saturating_sub(first) + 4 * MIB,
                // These depend on which snapshots exist and on how the last migrations ended, so a
                // return to the level of the first third is not growth.
                Self::VmFiles | Self::Caches => {
                    first.saturating_sub(middle) + middle / 4 + 32 * MIB
                }
            }
    }

    /// Returns the levels of the three thirds of `samples` and the limit for the last, or `None`
    /// with fewer than three samples.
    fn trend(self, samples: &[u64]) -> Option<[u64; 4]> {
        let count = samples.len();
        let level = |third: usize| self.level(&samples[count * third / 3..count * (third + 1) / 3]);
        (count >= 3).then(|| [level(0), level(1), level(2), self.limit(level(0), level(1))])
    }
}

/// One sample per round of each resource, by the name of its owner.
#[derive(Debug, Default)]
pub(super) struct ResourceHistory(BTreeMap<(String, Resource), Vec<u64>>);

impl ResourceHistory {
    pub(super) fn samples(&self) -> usize {
        self.0.values().next().map_or(0, Vec::len)
    }

    pub(super) fn sample(&mut self, lab: &Lab) -> Result<()> {
        for member in &lab.members {
            let (name, data) = (member.name(), lab.dir().join(member.name()).join("data"));
            self.sample_process(&name, &member.daemon, member.number != UNINTERRUPTED)?;
            self.push(&name, Resource::Data, disk_kib(&data, &["log", "telemetry", "audit"]));
            self.push(&name, Resource::RaftLog, disk_kib(&data.join("log"), &[]));
            let history = ["telemetry", "audit"].map(|dir| disk_kib(&data.join(dir), &[]));
            self.push(&name, Resource::History, history.iter().sum());
        }
        let mut vm_kib = disk_kib(&lab.dir().join("pool-shared"), &[]);
        let mut cache_kib = 0;
        for host in &lab.hosts {
            let (name, data) = (format!("{} agent", host.name()), host.data());
            self.sample_process(&name, &host.agent, host.number != UNINTERRUPTED)?;
            self.sample_process(&format!("{} network", host.name()), &host.network, false)?;
            // A host downloads each image when it first needs it, which may be late in the run.
            let others = ["vms", "migration-cache", "images", "spool"];
            self.push(&name, Resource::Data, disk_kib(data, &others));
            self.push(&name, Resource::History, disk_kib(&data.join("spool"), &[]));
            let size = |dir| disk_kib(&data.join(dir), &[]);
            vm_kib += size("vms");
            cache_kib += size("migration-cache") + size("images");
        }
        self.push("all hosts", Resource::Caches, cache_kib);
        self.push("all hosts", Resource::VmFiles, vm_kib);
        self.push("repository", Resource::Backups, disk_kib(&lab.dir().join("backups"), &[]));
        Ok(())
    }

    /// Prints a table of the trends, and returns the resources that exceed their limit.
    pub(super) fn print(&self) -> Vec<String> {
        let row = |owner: &str, resource: &str, values: [String; 4], note: &str| {
            let values = values.map(|value| format!("{value:>9}")).concat();
            println!("{owner:<12}{resource:<24}{values}{note}");
        };
        println!("resource use in each third of {} rounds:", self.samples());
        row("OWNER", "RESOURCE", ["FIRST", "MIDDLE", "LAST", "LIMIT"].map(String::from), "");
        let mut growing = Vec::new();
        for ((owner, resource), samples) in &self.0 {
            let Some(trend @ [.., last, limit]) = resource.trend(samples) else { continue };
            let note = if last > limit { "  growing" } else { "" };
            row(owner, resource.label(), trend.map(|value| value.to_string()), note);
            growing.extend((last > limit).then(|| format!("{owner} ({})", resource.label())));
        }
        growing
    }

    fn sample_process(&mut self, name: &str, daemon: &Daemon, restarts: bool) -> Result<()> {
        let memory = if restarts { Resource::RestartedMemory } else { Resource::Memory };
        self.push(name, memory, daemon.resident_bytes()? / 1024);
        let pid = daemon.pid().with_context(|| format!("{name} is not running"))?;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        self.push(name, Resource::Descriptors, descriptors as u64);
        Ok(())
    }

    fn push(&mut self, owner: &str, resource: Resource, value: u64) {
        self.0.entry((owner.to_owned(), resource)).or_default().push(value);
    }
}

/// Returns the allocated size of `dir` without its entries named in `except`. Files that vanish
/// during the scan count as empty.
fn disk_kib(dir: &Path, except: &[&str]) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let counted = entries.filter(|entry| !except.iter().any(|name| entry.file_name() == *name));
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(it) if it.is_dir() => it.blocks() / 2 + disk_kib(&entry.path(), &[]),
        Ok(it) => it.blocks() / 2,
        Err(_) => 0,
    };
    counted.map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grows(resource: Resource, sample: fn(u64) -> u64) -> bool {
        let [.., last, limit] = resource.trend(&Vec::from_iter((0..30).map(sample))).unwrap();
        last > limit
    }

    #[test]
    fn steady_growth_is_found_but_warm_up_and_spikes_are_not() {
        assert!(grows(Resource::Descriptors, |round| 40 + round));
        assert!(grows(Resource::Memory, |round| 30_000 + round * 1_000));
        assert!(!grows(Resource::Memory, |round| 30_000 + round.min(10) * 5_000));
        assert!(!grows(Resource::Memory, |round| if round == 25 { 90_000 } else { 30_000 }));
    }

    #[test]
    fn vm_files_may_return_to_an_earlier_level_but_not_keep_growing() {
        for resource in [Resource::VmFiles, Resource::Caches] {
            assert!(!grows(resource, |round| if round / 10 == 1 { 100_000 } else { 180_000 }));
            assert!(grows(resource, |round| 100_000 + round * 15_000));
        }
    }

    #[test]
    fn history_may_grow_at_a_constant_rate_only() {
        assert!(!grows(Resource::History, |round| round * 1_000));
        assert!(grows(Resource::History, |round| round.pow(3) * 10));
    }
}
