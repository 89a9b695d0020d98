//! Security groups: stateful packet filters for the VMs of a project.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::address::Cidr;
use crate::encoding::tagged;
use crate::{Bounded as _, Labels, Name, ObjectId, VmId};

/// The connections that a set of VMs may accept and open. Replies are always allowed, and a VM in
/// several groups gets the rules of all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityGroupSpec {
    /// Selects the project's VMs that have all of these labels. An empty selector matches all.
    pub selector: Labels,
    /// The allowed incoming connections.
    #[serde(default)]
    pub ingress: Vec<SecurityRule>,
    /// The allowed outgoing connections. They are unrestricted unless a group of the VM sets this.
    #[serde(default)]
    pub egress: Option<Vec<SecurityRule>>,
}

impl SecurityGroupSpec {
    /// Returns the path and error message of the first invalid field.
    pub fn error(&self) -> Option<(String, String)> {
        if let Some(breach) = self.first_breach() {
            return Some(breach);
        }
        let egress = self.egress.as_deref().unwrap_or_default();
        [("ingress", &*self.ingress), ("egress", egress)].into_iter().find_map(|(list, rules)| {
            rules.iter().enumerate().find_map(|(at, rule)| {
                rule.error().map(|(field, message)| (format!("{list}/{at}/{field}"), message))
            })
        })
    }

    /// Lists the distinct selectors of the rules, in order of first use.
    pub fn peer_selectors(&self) -> Vec<&Labels> {
        let rules = self.ingress.iter().chain(self.egress.iter().flatten());
        let mut distinct = Vec::new();
        for selector in rules.filter_map(|rule| rule.selector.as_ref()) {
            if !distinct.contains(&selector) {
                distinct.push(selector);
            }
        }
        distinct
    }
}

/// The protocol that a security rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum RuleProtocol {
    /// Every IP protocol.
    Any,
    Tcp,
    Udp,
    /// ICMP over IPv4 and IPv6.
    Icmp,
}

/// Allows connections from or to a set of peers. Without `cidr` and `selector`, any peer matches.
///
/// The CLI writes a rule as `PROTOCOL[:PORT[-PORT]][@CIDR|@LABELS]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityRule {
    pub protocol: RuleProtocol,
    /// The TCP or UDP destination port. Defaults to all ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The last port of a range that starts at `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_port: Option<u16>,
    /// Matches the peers in this IPv4 or IPv6 prefix, such as `192.0.2.0/24`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cidr: Option<Cidr>,
    /// Matches the project's VMs that have all of these labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<Labels>,
}

impl SecurityRule {
    fn error(&self) -> Option<(&'static str, String)> {
        let has_ports = matches!(self.protocol, RuleProtocol::Tcp | RuleProtocol::Udp);
        let (field, message) = if self.port.is_some() && !has_ports {
            ("port", "needs the protocol tcp or udp")
        } else if self.port == Some(0) {
            ("port", "must be 1 to 65535")
        } else if self.end_port.is_some_and(|end| self.port.is_none_or(|port| port > end)) {
            ("end_port", "must not be below the first port, which is required")
        } else if self.cidr.is_some() && self.selector.is_some() {
            ("selector", "cannot be combined with a CIDR")
        } else {
            return None;
        };
        Some((field, message.to_owned()))
    }
}

/// Error parsing a [`SecurityRule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecurityRuleError {
    #[error("must be a rule such as icmp, tcp:22@192.0.2.0/24 or udp:5000-5100@tier=web")]
    Syntax,
    #[error("{0} {1}")]
    Field(&'static str, String),
}

/// The text form of the empty selector.
const WHOLE_PROJECT: &str = "project";

impl FromStr for SecurityRule {
    type Err = SecurityRuleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        fn split(text: &str, separator: char) -> (&str, Option<&str>) {
            text.split_once(separator).map_or((text, None), |(head, tail)| (head, Some(tail)))
        }
        fn parse<T: FromStr>(text: &str) -> Result<T, SecurityRuleError> {
            text.parse().ok().ok_or(SecurityRuleError::Syntax)
        }
        let (service, peer) = split(text, '@');
        let (protocol, ports) = split(service, ':');
        let (port, end_port) = ports.map(|ports| split(ports, '-')).unzip();
        let (cidr, selector) = match peer {
            None => (None, None),
            Some(WHOLE_PROJECT) => (None, Some(Labels::default())),
            Some(labels) if labels.contains('=') => {
                let labels = Labels::from_pairs(labels.split(','))
                    .map_err(|error| SecurityRuleError::Field("selector", error.to_string()))?;
                (None, Some(labels))
            }
            Some(prefix) if prefix.contains('/') => {
                let cidr = Cidr::from_str(prefix)
                    .map_err(|error| SecurityRuleError::Field("cidr", error.to_string()))?;
                (Some(cidr), None)
            }
            Some(address) => (Some(Cidr::from(parse::<IpAddr>(address)?)), None),
        };
        let rule = Self {
            protocol: parse(protocol)?,
            port: port.map(parse).transpose()?,
            end_port: end_port.flatten().map(parse).transpose()?,
            cidr,
            selector,
        };
        match rule.error() {
            Some((field, message)) => Err(SecurityRuleError::Field(field, message)),
            None => Ok(rule),
        }
    }
}

impl fmt::Display for SecurityRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.protocol)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))?;
        self.end_port.map_or(Ok(()), |port| write!(f, "-{port}"))?;
        match (&self.cidr, &self.selector) {
            (Some(cidr), _) => write!(f, "@{cidr}"),
            (None, Some(labels)) if labels.is_empty() => write!(f, "@{WHOLE_PROJECT}"),
            (None, Some(labels)) => write!(f, "@{labels}"),
            (None, None) => Ok(()),
        }
    }
}

/// The security groups of one host's VMs, including those that are migrating to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredFirewall {
    /// The VMs that accept only the connections that `groups` allow.
    pub restricted_ingress: BTreeSet<VmId>,
    /// The VMs that open only the connections that `groups` allow.
    pub restricted_egress: BTreeSet<VmId>,
    /// The restricted VMs that may have TCP connections whose start this host did not see.
    pub migrated: BTreeSet<VmId>,
    pub groups: Vec<DesiredSecurityGroup>,
    /// Number of groups that [`Self::shrink_by`] removed.
    pub omitted: u32,
}

impl DesiredFirewall {
    /// Removes the largest groups until the encoding is `excess_bytes` shorter. Their VMs stay
    /// restricted, so this never allows more traffic.
    pub fn shrink_by(&mut self, mut excess_bytes: usize) {
        self.groups.sort_by_cached_key(tagged::encoded_len);
        while excess_bytes > 0
            && let Some(group) = self.groups.pop()
        {
            excess_bytes = excess_bytes.saturating_sub(tagged::encoded_len(&group));
            self.omitted += 1;
        }
    }
}

/// A security group with its selectors resolved for one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredSecurityGroup {
    pub id: ObjectId,
    pub name: Name,
    pub spec: SecurityGroupSpec,
    /// The selected VMs of this host.
    pub vms: BTreeSet<VmId>,
    /// The addresses for each of [`SecurityGroupSpec::peer_selectors`], on any host.
    pub peers: Vec<Vec<IpAddr>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip_through_text() {
        for text in
            ["icmp", "tcp:22@192.0.2.0/24", "udp:5-9@a=b,c=d", "any@fd00::/8", "tcp@project"]
        {
            assert_eq!(text.parse::<SecurityRule>().unwrap().to_string(), text);
        }
        assert_eq!("any@10.0.0.1".parse::<SecurityRule>(), "any@10.0.0.1/32".parse());
    }

    #[test]
    fn invalid_rules_are_refused() {
        for text in ["", "gre", "icmp:1", "tcp:0", "tcp:65536", "tcp:9-5", "tcp@", "tcp@10.0.0.1/8"]
        {
            assert!(text.parse::<SecurityRule>().is_err(), "{text}");
        }
    }
}
