//! The drill file: a hypothesis, a fault and a blast radius.

use std::path::Path;

use novacron_protocol::cluster::drill::{BlastRadius, DrillFault, StartDrill};
use novacron_protocol::metrics::query::SeriesQuery;
use novacron_protocol::{Labels, Millis, Name};
use serde::{Deserialize, Deserializer};

use crate::error::{CliError, CliResult};

const PROBES_MAX: usize = 32;

/// The content of a drill file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DrillFile {
    pub(super) name: Name,
    /// The conditions that describe the steady state.
    pub(super) hypothesis: Vec<Probe>,
    fault: DrillFault,
    #[serde(deserialize_with = "duration")]
    pub(super) duration: Millis,
    /// Time from the end of the fault until all probes must pass.
    #[serde(deserialize_with = "duration")]
    pub(super) recovery: Millis,
    blast_radius: BlastRadius,
}

/// One condition of a hypothesis.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Probe {
    pub(super) name: String,
    pub(super) check: ProbeCheck,
    /// How long the check may fail without interruption during the fault.
    #[serde(default, deserialize_with = "duration")]
    pub(super) tolerance: Millis,
    /// A check that takes longer counts as failed.
    #[serde(default = "default_timeout", deserialize_with = "duration")]
    pub(super) timeout: Millis,
}

/// What a probe checks. Without `min`, all selected objects must be healthy.
#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum ProbeCheck {
    /// A linearizable read succeeds, which needs a leader with a quorum.
    Leader {},
    MembersReachable {
        min: Option<usize>,
    },
    HostsConnected {
        #[serde(default)]
        selector: Labels,
        min: Option<usize>,
    },
    VmsRunning {
        #[serde(default)]
        selector: Labels,
        min: Option<usize>,
    },
    /// The query returns at least one series, and all values are within the bounds.
    Metric {
        query: SeriesQuery,
        min: Option<f64>,
        max: Option<f64>,
    },
}

fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Millis, D::Error> {
    String::deserialize(input)?.parse().map_err(serde::de::Error::custom)
}

fn default_timeout() -> Millis {
    Millis(5_000)
}

impl DrillFile {
    /// Reads and validates a file with exactly one drill.
    pub(super) fn load(path: &Path) -> CliResult<Self> {
        let invalid = |cause: &str| CliError::new(format!("invalid {}: {cause}", path.display()));
        let documents = <[Self; 1]>::try_from(novacron_manifest::read_documents::<Self>(path)?);
        let [file] = documents.map_err(|_| invalid("it must contain exactly one drill"))?;
        file.check().map_err(|cause| invalid(&cause))?;
        Ok(file)
    }

    fn check(&self) -> Result<(), String> {
        self.request().check().map_err(|(pointer, message)| {
            let field = match pointer.as_str() {
                "/duration_ms" => "duration".to_owned(),
                "/recovery_ms" => "recovery".to_owned(),
                _ => pointer[1..].replace('/', "."),
            };
            format!("`{field}` {message}")
        })?;
        if !(1..=PROBES_MAX).contains(&self.hypothesis.len()) {
            return Err(format!("`hypothesis` must have 1 to {PROBES_MAX} probes"));
        }
        for Probe { name, check, .. } in &self.hypothesis {
            if let ProbeCheck::Metric { query, min, max } = check {
                query.check().map_err(|error| format!("probe `{name}`: {error}"))?;
                if min.is_none() && max.is_none() {
                    return Err(format!("probe `{name}` needs `min` or `max`"));
                }
            }
        }
        Ok(())
    }

    /// Returns the part of the drill that the control plane carries out.
    pub(super) fn request(&self) -> StartDrill {
        StartDrill {
            experiment: self.name.clone(),
            fault: self.fault.clone(),
            duration_ms: self.duration,
            recovery_ms: self.recovery,
            blast_radius: self.blast_radius,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn examples() -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/how-to/availability/drills")
    }

    #[test]
    fn example_drills_are_valid() {
        let paths = fs::read_dir(examples()).unwrap().map(|entry| entry.unwrap().path());
        let files: Vec<_> = paths.map(|path| DrillFile::load(&path).unwrap()).collect();
        assert_eq!(files.len(), 5);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let valid = fs::read_to_string(examples().join("degrade-link.yaml")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        for (from, to, expected) in [
            ("duration: 20s", "duration: 2h", "`duration` must be 1s to 30m, not 2h"),
            (
                "loss_percent: 5",
                "loss_percent: 100",
                "`fault.loss_percent` must be 0 to 99, not 100",
            ),
            ("blast_radius:", "radius:", "unknown field `radius`"),
            ("min: 3", "", "needs `min` or `max`"),
        ] {
            let path = dir.path().join("drill.yaml");
            fs::write(&path, valid.replace(from, to)).unwrap();
            let error = DrillFile::load(&path).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
