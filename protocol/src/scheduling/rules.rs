//! Placement rules of VMs, and taints of hosts.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::cloud::CloudPolicy;
use crate::encoding::tagged::is_default;
use crate::{Bounded as _, Labels, Name};

/// A set of hosts that can fail together, from the smallest to the largest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum FailureDomain {
    #[default]
    Host,
    /// The hosts with the same labels `site` and `rack`.
    Rack,
    /// The hosts with the same label `site`.
    Site,
}

/// Constraints and preferences for the choice of a VM's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlacementRules {
    /// VMs with which this VM shares a host, rack or site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affinity: Vec<AffinityRule>,
    /// VMs with which this VM does not share a host, rack or site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anti_affinity: Vec<AffinityRule>,
    /// Sets of VMs, including this one, to distribute evenly over hosts, racks or sites.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<SpreadRule>,
    /// Host taints that do not exclude this VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// The scheduling policy that ranks hosts. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Name>,
    /// Whether preemptible VMs of lower priority may be stopped to make room for this VM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub preempt: bool,
    /// Whether this VM may be stopped to make room for a VM of higher priority. It keeps its disks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub preemptible: bool,
    /// Whether the rebalancer may migrate this VM. Defaults to `true`.
    #[serde(default = "enabled")]
    pub rebalance: bool,
    /// When the VM may be placed on a cloud host. Defaults to `never`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cloud: CloudPolicy,
    /// Whether drains, replicas and failover may choose a host outside the VM's site.
    #[serde(default, skip_serializing_if = "is_default")]
    pub across_sites: bool,
}

/// Relates a VM to other VMs of its project. The rule also constrains the selected VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AffinityRule {
    /// Selects the VMs that have all of these labels.
    pub selector: Labels,
    /// The kind of failure domain to which the rule applies. Defaults to `host`.
    #[serde(default)]
    pub topology: FailureDomain,
    /// Makes the rule a preference of this strength. A rule without a weight is a hard constraint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u8>,
}

/// Distributes VMs of one project evenly over failure domains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SpreadRule {
    /// Selects the VMs that have all of these labels. It must select the VM itself.
    pub selector: Labels,
    /// The kind of failure domain to which the rule applies. Defaults to `host`.
    #[serde(default)]
    pub topology: FailureDomain,
    /// How many more selected VMs a domain may have than the emptiest one. Defaults to 1.
    #[serde(default = "one")]
    pub max_skew: u32,
    /// Makes the rule a preference of this strength. A rule without a weight is a hard constraint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u8>,
}

/// Marks a host so that it receives only VMs with a matching toleration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Taint {
    pub key: Name,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Name>,
    /// Whether other VMs only avoid the host instead of being excluded from it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub soft: bool,
}

/// Allows a VM on hosts with a taint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[derive(utoipa::ToSchema)]
pub struct Toleration {
    /// The key of the taint to tolerate.
    pub key: Name,
    /// The only value to tolerate. By default, every value of the key is tolerated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Name>,
}

fn enabled() -> bool {
    true
}

fn one() -> u32 {
    1
}

impl Default for PlacementRules {
    fn default() -> Self {
        Self {
            affinity: Vec::new(),
            anti_affinity: Vec::new(),
            spread: Vec::new(),
            tolerations: Vec::new(),
            policy: None,
            preempt: false,
            preemptible: false,
            rebalance: true,
            across_sites: false,
            cloud: CloudPolicy::Never,
        }
    }
}

/// The relation that a rule establishes between VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum RuleKind {
    Affinity,
    AntiAffinity,
    #[strum(to_string = "spread")]
    Spread {
        max_skew: u32,
    },
}

/// A rule of any kind. `Display` names it in messages, as in `anti-affinity app=db by rack`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuleRef<'a> {
    pub kind: RuleKind,
    pub selector: &'a Labels,
    pub topology: FailureDomain,
    /// `None` for a hard rule.
    pub weight: Option<u8>,
}

impl RuleRef<'_> {
    pub fn is_hard(&self) -> bool {
        self.weight.is_none()
    }

    /// Whether the rule selects a VM with `labels`.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.selector.first_missing_in(labels).is_none()
    }

    /// Whether this rule forces two VMs together that `other` forces apart, if both apply to them.
    pub fn contradicts(&self, other: &RuleRef<'_>) -> bool {
        (self.kind, other.kind) == (RuleKind::Affinity, RuleKind::AntiAffinity)
            && self.is_hard()
            && other.is_hard()
            && self.topology <= other.topology
    }

    /// Returns the first invalid field of the rule of a VM with `labels`, and the reason.
    fn error(&self, labels: &Labels) -> Option<(&'static str, String)> {
        let RuleKind::Spread { .. } = self.kind else { return None };
        let (key, value) = self.selector.first_missing_in(labels)?;
        Some(("selector", format!("must select the VM, which lacks the label {key}={value}")))
    }
}

impl AffinityRule {
    fn as_rule(&self, kind: RuleKind) -> RuleRef<'_> {
        RuleRef { kind, selector: &self.selector, topology: self.topology, weight: self.weight }
    }
}

impl PlacementRules {
    /// Lists the affinity and anti-affinity rules, which also constrain the VMs that they select.
    pub fn symmetric_rules(&self) -> impl Iterator<Item = RuleRef<'_>> {
        let together = self.affinity.iter().map(|rule| rule.as_rule(RuleKind::Affinity));
        together.chain(self.anti_affinity.iter().map(|rule| rule.as_rule(RuleKind::AntiAffinity)))
    }

    /// Lists the affinity, anti-affinity and spread rules, in this order.
    pub fn rules(&self) -> impl Iterator<Item = RuleRef<'_>> {
        self.symmetric_rules().chain(self.spread.iter().map(|rule| RuleRef {
            kind: RuleKind::Spread { max_skew: rule.max_skew },
            selector: &rule.selector,
            topology: rule.topology,
            weight: rule.weight,
        }))
    }

    pub fn tolerates(&self, taint: &Taint) -> bool {
        let mut same_key = self.tolerations.iter().filter(|it| it.key == taint.key);
        same_key.any(|it| it.value.is_none() || it.value == taint.value)
    }

    /// Validates the rules of a VM with `labels`. Returns the first invalid field and the reason.
    pub fn error(&self, labels: &Labels) -> Option<(String, String)> {
        let lists = [
            ("affinity", self.affinity.len()),
            ("anti_affinity", self.anti_affinity.len()),
            ("spread", self.spread.len()),
        ];
        // Comparing all pairs of too many rules would take long.
        if !self.breaches().is_empty() {
            return None;
        }
        let positions = lists.into_iter().flat_map(|(list, len)| (0..len).map(move |i| (list, i)));
        self.rules().zip(positions).find_map(|(rule, (list, at))| {
            if let Some((field, message)) = rule.error(labels) {
                return Some((format!("{list}/{at}/{field}"), message));
            }
            let other = self.rules().find(|other| is_always_opposed(other, &rule))?;
            Some((format!("{list}/{at}"), format!("({rule}) contradicts {other}")))
        })
    }
}

/// Whether `together` forces all VMs that one of the rules selects into one domain of `apart`.
fn is_always_opposed(together: &RuleRef<'_>, apart: &RuleRef<'_>) -> bool {
    let covers = together.selects(apart.selector);
    match apart.kind {
        RuleKind::Spread { .. } => {
            covers && together.contradicts(&RuleRef { kind: RuleKind::AntiAffinity, ..*apart })
        }
        _ => together.contradicts(apart) && (covers || apart.selects(together.selector)),
    }
}

impl fmt::Display for RuleRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels: Vec<_> = self.selector.iter().map(|(key, it)| format!("{key}={it}")).collect();
        write!(f, "{} {} by {}", self.kind, labels.join(","), self.topology)?;
        if let RuleKind::Spread { max_skew } = self.kind {
            write!(f, " with max skew {max_skew}")?;
        }
        self.weight.map_or(Ok(()), |weight| write!(f, " (weight {weight})"))
    }
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_pair(f, &self.key, self.value.as_ref())?;
        f.write_str(if self.soft { " (soft)" } else { "" })
    }
}

impl fmt::Display for Toleration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_pair(f, &self.key, self.value.as_ref())
    }
}

fn write_pair(f: &mut fmt::Formatter<'_>, key: &Name, value: Option<&Name>) -> fmt::Result {
    write!(f, "{key}")?;
    value.map_or(Ok(()), |value| write!(f, "={value}"))
}
