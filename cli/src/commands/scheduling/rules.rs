//! The placement options of `vm create`, and `novacron host taint` and `untaint`.

use std::fmt::Display;
use std::str::FromStr;

use clap::Args;
use novacron_protocol::scheduling::cloud::CloudPolicy;
use novacron_protocol::scheduling::rules::{
    AffinityRule, FailureDomain, PlacementRules, SpreadRule, Taint, Toleration,
};
use novacron_protocol::{Labels, Name};
use serde_json::{Map, Value, json};

use crate::commands::resource::edit_host_spec;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;

/// The keys in a rule that are not labels.
const RULE_OPTIONS: [&str; 3] = ["topology", "weight", "max-skew"];

#[derive(Debug, Args)]
pub(crate) struct PlacementArgs {
    /// Place the VM with the VMs that have these labels (repeatable)
    ///
    /// A rule is KEY=VALUE[,KEY=VALUE...][,topology=host|rack|site][,weight=N]. A weight from 1 to
    /// 100 makes it a preference; without one it is a hard constraint.
    #[arg(long, value_name = "RULE", value_parser = parse_affinity)]
    affinity: Vec<AffinityRule>,
    /// Keep the VM apart from the VMs that have these labels, as in app=db,topology=rack
    /// (repeatable)
    #[arg(long, value_name = "RULE", value_parser = parse_affinity)]
    anti_affinity: Vec<AffinityRule>,
    /// Distribute the VMs with these labels evenly, as in app=web,topology=site,max-skew=2
    /// (repeatable)
    #[arg(long, value_name = "RULE", value_parser = parse_spread)]
    spread: Vec<SpreadRule>,
    /// Allow the VM on hosts with this taint (repeatable)
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = parse_toleration)]
    tolerate: Vec<Toleration>,
    /// Rank hosts by this scheduling policy, such as pack or spread
    #[arg(long, value_name = "NAME")]
    policy: Option<Name>,
    /// Set the scheduling priority, from 0 to 100 [default: 0]
    #[arg(long, value_name = "NUMBER")]
    priority: Option<u8>,
    /// Stop preemptible VMs of lower priority if no host has room
    #[arg(long)]
    preempt: bool,
    /// Let VMs of higher priority stop this VM; it keeps its disks
    #[arg(long)]
    preemptible: bool,
    /// Keep the rebalancer from migrating the VM
    #[arg(long)]
    no_rebalance: bool,
    /// Let drains, replicas and failover choose hosts outside the VM's site
    #[arg(long)]
    across_sites: bool,
    /// Allow the VM on cloud hosts: `overflow` if no own host can take it, `explicit` only there
    /// [default: never]
    #[arg(long, value_name = "POLICY", value_parser = parse_cloud)]
    cloud: Option<CloudPolicy>,
}

impl PlacementArgs {
    /// Overrides fields of a VM's `spec` with the options that were given.
    pub(crate) fn add_to(&self, spec: &mut Map<String, Value>) -> CliResult {
        spec.extend(self.priority.map(|priority| ("priority".to_owned(), priority.into())));
        let fields = [
            ("affinity", !self.affinity.is_empty(), json!(self.affinity)),
            ("anti_affinity", !self.anti_affinity.is_empty(), json!(self.anti_affinity)),
            ("spread", !self.spread.is_empty(), json!(self.spread)),
            ("tolerations", !self.tolerate.is_empty(), json!(self.tolerate)),
            ("policy", self.policy.is_some(), json!(self.policy)),
            ("preempt", self.preempt, json!(true)),
            ("preemptible", self.preemptible, json!(true)),
            ("rebalance", self.no_rebalance, json!(false)),
            ("across_sites", self.across_sites, json!(true)),
            ("cloud", self.cloud.is_some(), json!(self.cloud)),
        ];
        for (field, _, value) in fields.into_iter().filter(|(_, is_given, _)| *is_given) {
            let rules = spec.entry("placement").or_insert_with(|| json!({})).as_object_mut();
            let rules = rules.ok_or_else(|| CliError::new("placement must be a table"))?;
            rules.insert(field.to_owned(), value);
        }
        Ok(())
    }
}

fn parse_cloud(text: &str) -> Result<CloudPolicy, &'static str> {
    text.parse().map_err(|_| "must be never, overflow or explicit")
}

fn parse_spread(text: &str) -> Result<SpreadRule, String> {
    fn value<T: FromStr>(key: &str, text: &str, expected: &str) -> Result<T, String> {
        text.parse().map_err(|_| format!("{key} must be {expected}, not {text:?}"))
    }
    let (mut labels, mut topology) = (Vec::new(), FailureDomain::Host);
    let (mut max_skew, mut weight) = (1, None);
    for part in text.split(',') {
        match part.split_once('=') {
            Some((key @ "topology", it)) => topology = value(key, it, "host, rack or site")?,
            Some((key @ "weight", it)) => weight = Some(value(key, it, "1 to 100")?),
            Some((key @ ("max-skew" | "max_skew"), it)) => max_skew = value(key, it, "a number")?,
            Some((key, it)) => {
                check_label(key, it)?;
                labels.push(part);
            }
            None => labels.push(part),
        }
    }
    let selector = Labels::from_pairs(labels).map_err(|error| error.to_string())?;
    Ok(SpreadRule { selector, topology, max_skew, weight })
}

/// Refuses a label that is probably a misspelt option, because its rule would select no VM.
fn check_label(key: &str, value: &str) -> Result<(), String> {
    let spelling = key.to_ascii_lowercase().replace('_', "-");
    let similar = RULE_OPTIONS.into_iter().find(|option| is_within_one_edit(&spelling, option));
    let implied = value.parse::<FailureDomain>().is_ok().then_some("topology");
    let Some(option) = similar.or(implied) else { return Ok(()) };
    Err(format!(
        "unknown option {key:?}; did you mean {option}={value}? To select VMs with the label \
         {key}={value}, write the rule in a manifest"
    ))
}

/// Whether `a` and `b` differ by at most one insertion, deletion, substitution or transposition.
fn is_within_one_edit(a: &str, b: &str) -> bool {
    let prefix = a.bytes().zip(b.bytes()).take_while(|(x, y)| x == y).count();
    let (a, b) = (&a.as_bytes()[prefix..], &b.as_bytes()[prefix..]);
    let suffix = a.iter().rev().zip(b.iter().rev()).take_while(|(x, y)| x == y).count();
    match (a.len() - suffix, b.len() - suffix) {
        (0 | 1, 0 | 1) => true,
        (2, 2) => a[0] == b[1] && a[1] == b[0],
        _ => false,
    }
}

fn parse_affinity(text: &str) -> Result<AffinityRule, String> {
    let SpreadRule { selector, topology, max_skew: 1, weight } = parse_spread(text)? else {
        return Err("max-skew applies only to --spread".to_owned());
    };
    Ok(AffinityRule { selector, topology, weight })
}

fn parse_toleration(text: &str) -> Result<Toleration, <Name as FromStr>::Err> {
    let (key, value) = text.split_once('=').map_or((text, None), |(key, it)| (key, Some(it)));
    Ok(Toleration { key: key.parse()?, value: value.map(str::parse).transpose()? })
}

/// Describes the settings that differ from the defaults. Returns `None` if there are none.
pub(crate) fn describe(placement: &PlacementRules) -> Option<String> {
    let flags = [
        (placement.preempt, "may preempt"),
        (placement.preemptible, "preemptible"),
        (!placement.rebalance, "not rebalanced"),
        (placement.cloud == CloudPolicy::Overflow, "may overflow into the cloud"),
        (placement.cloud == CloudPolicy::Explicit, "only in the cloud"),
    ];
    let rules = placement.rules().map(|rule| rule.to_string());
    joined(
        rules
            .chain(placement.tolerations.iter().map(|it| format!("tolerates {it}")))
            .chain(placement.policy.iter().map(|it| format!("policy {it}")))
            .chain(flags.iter().filter(|flag| flag.0).map(|flag| flag.1.to_owned())),
    )
}

/// Joins `items` for display. Returns `None` if there are none.
pub(crate) fn joined(items: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| items.join("; "))
}

#[derive(Debug, Args)]
pub(crate) struct TaintArgs {
    /// Name or ID of the host
    host: String,
    /// Taint to add; it replaces a taint with the same key
    #[arg(value_name = "KEY[=VALUE]", value_parser = parse_toleration)]
    taint: Toleration,
    /// Make other VMs avoid the host instead of excluding them
    #[arg(long)]
    soft: bool,
}

pub(crate) fn taint(invocation: &Invocation, args: TaintArgs) -> CliResult {
    let taint = Taint { key: args.taint.key, value: args.taint.value, soft: args.soft };
    replace_taint(invocation, &args.host, &taint.key, Some(&taint))
}

/// Replaces the taint of `host` that has `key` with `new`, or removes it.
pub(crate) fn replace_taint(
    invocation: &Invocation,
    host: &str,
    key: &Name,
    new: Option<&Taint>,
) -> CliResult {
    let host = edit_host_spec(invocation.client()?, host, |host, spec| {
        if new.is_none() && spec.taints.iter().all(|taint| taint.key != *key) {
            return Err(CliError::new(format!("host {} has no taint {key}", host.meta.name)));
        }
        spec.taints.retain(|taint| taint.key != *key);
        spec.taints.extend(new.cloned());
        Ok(())
    })?;
    let taints = joined(&host.view.spec.taints).unwrap_or_else(|| "none".to_owned());
    invocation.output.print(&host.value, format!("taints of {}: {taints}\n", host.view.meta.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_options_are_not_taken_for_labels() {
        for (typo, meant) in [
            ("topolgy=rack", "topology=rack"),
            ("by=site", "topology=site"),
            ("wieght=5", "weight=5"),
            ("weights=5", "weight=5"),
            ("maxSkew=2", "max-skew=2"),
        ] {
            let error = parse_spread(&format!("app=db,{typo}")).unwrap_err();
            assert!(error.contains(meant) && error.contains("manifest"), "{error}");
        }
        parse_spread("rack=r1,night=yes,width=2").unwrap();
    }

    #[test]
    fn rule_options_are_separated_from_labels() {
        let rule = parse_spread("app=web,topology=rack,tier=1,max-skew=2,weight=30").unwrap();
        let text = describe(&PlacementRules { spread: vec![rule], ..Default::default() });
        assert_eq!(text.unwrap(), "spread app=web,tier=1 by rack with max skew 2 (weight 30)");
        for bad in ["app", "app=db,topology=row", "app=db,weight=x", "app=db,max-skew=2"] {
            assert!(parse_affinity(bad).is_err(), "{bad}");
        }
    }
}
