//! Blueprints: templates of manifests that the cluster applies to every site that a selector matches.

pub mod git;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strum::Display;

use crate::identity::project::DEFAULT_PROJECT;
use crate::limits::{TEMPLATE_NAME_LEN_MAX, VARIABLES_BYTES_MAX};
use crate::{Bounded as _, Labels, Name, SpecError};

/// The label of a resource that names the blueprint which manages it.
pub const BLUEPRINT_LABEL: &str = "blueprint";
/// The label of a resource that names the site for which its blueprint manages it.
pub const BLUEPRINT_SITE_LABEL: &str = "blueprint-site";
/// The end of the name of each template.
pub const TEMPLATE_SUFFIX: &str = ".j2";

/// The settings of a blueprint. An omitted field takes its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BlueprintSpec {
    pub description: String,
    /// The labels that a site must have; `site` stands for its name. Empty matches every site.
    pub selector: Labels,
    /// The project of the blueprint's VMs, images and secrets. It cannot be changed.
    pub project: Name,
    /// The user with whose permissions the cluster applies the blueprint. The default is its creator.
    pub user: Option<Name>,
    /// Jinja templates of YAML manifests, by file name. A name that begins with `_` is only for
    /// `include` and `import`. Responses have `<redacted>`, which in a request keeps the stored text.
    pub files: BTreeMap<String, String>,
    /// What the templates read as `vars.NAME`, unless the site has a variable of that name.
    pub variables: BTreeMap<String, VariableValue>,
    /// The Git commit from which the files and variables come.
    pub commit: Option<String>,
    pub rollout: RolloutPolicy,
    pub drift: DriftPolicy,
}

/// The value of a variable of a blueprint or site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged, expecting = "expected a text, an integer or a boolean")]
#[derive(derive_more::Display)]
pub enum VariableValue {
    Boolean(bool),
    Integer(i64),
    Text(String),
}

/// Variables by name.
pub type Variables = BTreeMap<String, VariableValue>;

/// How a new revision of a blueprint reaches its sites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RolloutPolicy {
    /// The cumulative share of the sites in each wave, in percent. The last value is 100.
    pub waves: Vec<u8>,
    /// The labels of the sites that form the first wave, instead of its share.
    pub canary: Labels,
    /// Time for which a site's guests must be healthy after a change, in seconds.
    pub observe_s: u32,
    /// Time that a site's guests may take to become healthy, in seconds. Downloads do not count.
    pub timeout_s: u32,
    /// Number of sites that may fail after the first wave without halting the rollout.
    pub failures_max: u32,
}

/// What happens if somebody changes or deletes a resource of a blueprint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum DriftPolicy {
    /// Report the difference. The next revision overwrites it.
    #[default]
    Report,
    /// Undo the change in the site's next maintenance window.
    Correct,
}

/// The state of the rollout of a blueprint's latest revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(Display)]
#[strum(serialize_all = "kebab-case")]
pub enum RolloutPhase {
    #[default]
    Running,
    /// No further site begins the change.
    Paused,
    /// The sites return to the last revision that has finished its rollout.
    Halted,
    /// Sites that were offline or are added get the revision without waves.
    Done,
}

/// A request to steer a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "action", rename_all = "kebab-case", deny_unknown_fields)]
pub enum RolloutAction {
    Pause,
    Resume,
    /// Halt the rollout, even a finished one.
    RollBack,
    /// Try the failed sites again, and restart a halted rollout.
    Retry,
    /// Ignore the sites' maintenance windows for the next `seconds`, up to 7 days.
    Expedite {
        seconds: u32,
    },
}

/// The kind and name of a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[derive(derive_more::Display)]
#[display("{kind} {name}")]
pub struct ResourceName {
    /// Singular name of the kind, such as `vm`.
    pub kind: String,
    pub name: Name,
}

impl Default for BlueprintSpec {
    fn default() -> Self {
        Self {
            description: String::new(),
            selector: Labels::default(),
            project: DEFAULT_PROJECT.parse().expect("the default project has a valid name"),
            user: None,
            files: BTreeMap::new(),
            variables: Variables::new(),
            commit: None,
            rollout: RolloutPolicy::default(),
            drift: DriftPolicy::default(),
        }
    }
}

impl Default for RolloutPolicy {
    fn default() -> Self {
        let (waves, canary) = (vec![5, 25, 50, 100], Labels::default());
        Self { waves, canary, observe_s: 60, timeout_s: 3_600, failures_max: 0 }
    }
}

impl BlueprintSpec {
    /// Lists the invalid fields. The templates are not parsed.
    pub fn errors(&self) -> Vec<SpecError> {
        let mut errors = self.breaches();
        errors.extend(variables_error(&self.variables).map(|why| SpecError::new("variables", why)));
        let waves = &self.rollout.waves;
        if !waves.is_sorted_by(|a, b| a < b) || waves.last() != Some(&100) {
            errors.push(SpecError::new("rollout/waves", "must increase, and end with 100"));
        }
        let is_invalid = |name: &&String| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            name.len() > TEMPLATE_NAME_LEN_MAX
                || !name.chars().all(is_allowed)
                || !name.ends_with(TEMPLATE_SUFFIX)
        };
        if let Some(name) = self.files.keys().find(is_invalid) {
            let why =
                format!("{name:?} must be a plain file name, such as till.yaml{TEMPLATE_SUFFIX}");
            errors.push(SpecError::new("files", why));
        }
        errors
    }
}

/// Returns why `variables` are invalid, if they are.
pub fn variables_error(variables: &Variables) -> Option<String> {
    let mut bytes = 0;
    for (name, value) in variables {
        let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_word || !name.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return Some(format!(
                "{name:?} must begin with a letter, and have only letters, digits and `_`"
            ));
        }
        // A line break would end the YAML value in which a template puts it.
        let text = value.to_string();
        if text.contains(char::is_control) {
            return Some(format!("{name} must be one line of text"));
        }
        bytes += name.len() + text.len();
    }
    (bytes > VARIABLES_BYTES_MAX).then(|| format!("must total at most {VARIABLES_BYTES_MAX} bytes"))
}
