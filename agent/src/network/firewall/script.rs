//! The variable part of the nftables rules, and the `nft` scripts that load and update it.

use std::collections::{BTreeMap, BTreeSet};

const BASE: &str = include_str!("base.nft");

/// Adding a table first makes its deletion succeed if it did not exist.
pub(super) const DELETE_TABLES: &str = "add table bridge novacron_filter
delete table bridge novacron_filter
add table inet novacron_filter
delete table inet novacron_filter
";

/// Returns the full name of a set or chain that filters frames.
pub(super) fn bridge(name: &str) -> String {
    ["bridge novacron_filter ", name].concat()
}

/// Returns the full name of a set or chain that filters packets to and through the host.
pub(super) fn inet(name: &str) -> String {
    ["inet novacron_filter ", name].concat()
}

/// Everything that is added to `base.nft`, by full name.
#[derive(Debug, Default)]
pub(super) struct Ruleset {
    /// The additional sets, with their types.
    pub(super) sets: BTreeMap<String, &'static str>,
    /// The additional chains.
    pub(super) chains: BTreeSet<String>,
    elements: BTreeMap<String, BTreeSet<String>>,
    rules: BTreeMap<String, Vec<String>>,
}

impl Ruleset {
    pub(super) fn element(&mut self, set: String, element: impl Into<String>) {
        self.elements.entry(set).or_default().insert(element.into());
    }

    pub(super) fn rule(&mut self, chain: String, rule: impl Into<String>) {
        self.rules.entry(chain).or_default().push(rule.into());
    }

    /// Returns the script that replaces the tables, whatever they contain.
    pub(super) fn replacement(&self) -> String {
        [DELETE_TABLES, BASE, &self.changes_since(&Self::default())].concat()
    }

    /// Returns the script that turns `old` into these rules. Objects are created before their first
    /// use and deleted after their last.
    pub(super) fn changes_since(&self, old: &Self) -> String {
        let mut lines = Vec::new();
        for (set, kind) in self.sets.iter().filter(|(set, _)| !old.sets.contains_key(*set)) {
            lines.push(format!("add set {set} {{ type {kind}; }}\n"));
        }
        lines.extend(self.chains.difference(&old.chains).map(|it| format!("add chain {it}\n")));
        lines.extend(old.rules_unlike(self).map(|(chain, _)| format!("flush chain {chain}\n")));
        lines.extend(old.elements_missing_in(self).map(|it| format!("delete element {it}\n")));
        lines.extend(self.elements_missing_in(old).map(|it| format!("add element {it}\n")));
        for (chain, rules) in self.rules_unlike(old) {
            lines.extend(rules.iter().map(|rule| format!("add rule {chain} {rule}\n")));
        }
        lines.extend(old.chains.difference(&self.chains).map(|it| format!("delete chain {it}\n")));
        for set in old.sets.keys().filter(|set| !self.sets.contains_key(*set)) {
            lines.push(format!("delete set {set}\n"));
        }
        lines.concat()
    }

    fn rules_unlike(&self, other: &Self) -> impl Iterator<Item = (&String, &Vec<String>)> {
        self.rules.iter().filter(move |(chain, rules)| other.rules.get(*chain) != Some(*rules))
    }

    /// Yields `SET { ELEMENT, ... }` for each set with elements that `other` lacks.
    fn elements_missing_in(&self, other: &Self) -> impl Iterator<Item = String> {
        self.elements.iter().filter_map(move |(set, elements)| {
            let none = BTreeSet::new();
            let missing = elements.difference(other.elements.get(set).unwrap_or(&none));
            let missing: Vec<&str> = missing.map(String::as_str).collect();
            (!missing.is_empty()).then(|| format!("{set} {{ {} }}", missing.join(", ")))
        })
    }
}
