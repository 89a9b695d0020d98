//! Sets of permissions, and the built-in roles.

use std::ops::{BitAnd, BitOr};
use std::sync::LazyLock;

use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};

use crate::resources::user::Role;

/// A set of permissions, with one bit for each verb and kind. The bits are never stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Permissions([u64; Verb::ALL.len()]);

const _: () = assert!(AccessKind::ALL.len() <= u64::BITS as usize);

impl Permissions {
    pub const NONE: Self = Self([0; Verb::ALL.len()]);

    /// Collects the permissions of `rules`, skipping verbs that do not apply to a kind.
    pub fn of(rules: &[PermissionRule]) -> Self {
        let mut bits = Self::NONE;
        for rule in rules {
            for &kind in &rule.kinds {
                let verbs = kind.verbs().iter().filter(|verb| rule.verbs.contains(verb));
                bits = verbs.fold(bits, |bits, &verb| bits | bit(verb, kind));
            }
        }
        bits
    }

    fn matching(wanted: impl Fn(Verb, AccessKind) -> bool) -> Self {
        let pairs = all_pairs().filter(|&(verb, kind)| wanted(verb, kind));
        pairs.fold(Self::NONE, |bits, (verb, kind)| bits | bit(verb, kind))
    }

    pub const fn contains(self, verb: Verb, kind: AccessKind) -> bool {
        self.0[verb as usize] & (1 << kind as usize) != 0
    }

    /// Returns a permission of this set that `held` lacks.
    pub fn first_missing_in(self, held: Self) -> Option<(Verb, AccessKind)> {
        all_pairs().find(|&(verb, kind)| self.contains(verb, kind) && !held.contains(verb, kind))
    }

    /// Keeps the permissions that a binding in a project can grant.
    #[must_use]
    pub fn within_project(self) -> Self {
        static GRANTABLE: LazyLock<Permissions> = LazyLock::new(|| {
            Permissions::matching(|verb, kind| {
                kind.in_project() || (verb, kind) == (Verb::Read, AccessKind::Projects)
            })
        });
        self & *GRANTABLE
    }

    /// Keeps the permissions that a binding in a site can grant.
    #[must_use]
    pub fn within_site(self) -> Self {
        use AccessKind as K;
        static GRANTABLE: LazyLock<Permissions> = LazyLock::new(|| {
            Permissions::matching(|verb, kind| match kind {
                K::Vms | K::Backups => matches!(verb, Verb::Read | Verb::Write | Verb::Connect),
                K::Hosts => matches!(verb, Verb::Read | Verb::Write),
                K::Sites | K::Networks | K::Pools | K::Repositories => verb == Verb::Read,
                K::Operations | K::Events => verb == Verb::Read,
                _ => false,
            })
        });
        self & *GRANTABLE
    }

    /// Keeps the permissions that a peer cluster can have. Bindings and schedules would outlive the
    /// peering, and the audit log names this cluster's users.
    pub(crate) fn for_peers(self) -> Self {
        static GRANTABLE: LazyLock<Permissions> = LazyLock::new(|| {
            Permissions::matching(|verb, kind| match kind {
                AccessKind::Bindings | AccessKind::Audit => false,
                AccessKind::Schedules => verb == Verb::Read,
                _ => kind.in_project(),
            })
        });
        self & *GRANTABLE
    }

    pub(crate) fn without_host_powers(self) -> Self {
        static OTHERS: LazyLock<Permissions> =
            LazyLock::new(|| Permissions::matching(|_, kind| !kind.is_host_power()));
        self & *OTHERS
    }

    /// Converts the set to rules, with one rule for all kinds that have the same verbs.
    pub fn to_rules(self) -> Vec<PermissionRule> {
        let mut rules: Vec<PermissionRule> = Vec::new();
        for &kind in AccessKind::ALL {
            let verbs: Vec<Verb> =
                Verb::ALL.iter().copied().filter(|&verb| self.contains(verb, kind)).collect();
            if let Some(rule) = rules.iter_mut().find(|rule| rule.verbs == verbs) {
                rule.kinds.push(kind);
            } else if !verbs.is_empty() {
                rules.push(PermissionRule { verbs, kinds: vec![kind] });
            }
        }
        rules
    }
}

const fn bit(verb: Verb, kind: AccessKind) -> Permissions {
    let mut bits = Permissions::NONE;
    bits.0[verb as usize] = 1 << kind as usize;
    bits
}

fn all_pairs() -> impl Iterator<Item = (Verb, AccessKind)> {
    AccessKind::ALL.iter().flat_map(|&kind| kind.verbs().iter().map(move |&verb| (verb, kind)))
}

impl BitOr for Permissions {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(std::array::from_fn(|verb| self.0[verb] | other.0[verb]))
    }
}

impl BitAnd for Permissions {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(std::array::from_fn(|verb| self.0[verb] & other.0[verb]))
    }
}

/// A predefined role. Custom roles cannot use these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BuiltInRole {
    Viewer,
    Operator,
    Admin,
    Auditor,
}

impl BuiltInRole {
    /// All built-in roles, in declaration order.
    pub const ALL: [Self; 4] = [Self::Viewer, Self::Operator, Self::Admin, Self::Auditor];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
            Self::Auditor => "auditor",
        }
    }

    /// The permissions that the role grants when it is bound cluster-wide.
    pub fn permissions(self) -> Permissions {
        static TABLE: LazyLock<[Permissions; 4]> = LazyLock::new(|| {
            BuiltInRole::ALL.map(|role| Permissions::matching(|verb, kind| role.has(verb, kind)))
        });
        TABLE[self as usize]
    }

    fn has(self, verb: Verb, kind: AccessKind) -> bool {
        use AccessKind as K;
        let is_workload =
            matches!(kind, K::Vms | K::Images | K::Volumes | K::Secrets | K::Operations)
                || matches!(kind, K::Backups | K::Schedules | K::SecurityGroups | K::Trash);
        match (self, verb) {
            (Self::Admin, _) | (Self::Auditor, Verb::Read) => true,
            (Self::Viewer | Self::Operator, Verb::Read) => !matches!(
                kind,
                K::Users | K::Bindings | K::JoinTokens | K::Keys | K::Audit | K::Receivers
            ),
            (Self::Operator, _) if matches!(kind, K::Alerts | K::Scheduling) => true,
            (Self::Operator, Verb::Write) => {
                is_workload || kind.is_host_power() || matches!(kind, K::Hosts | K::Ha)
            }
            (Self::Operator, Verb::Delete | Verb::Connect) => is_workload,
            _ => false,
        }
    }
}

impl From<Role> for BuiltInRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Operator => Self::Operator,
            Role::Admin => Self::Admin,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_rules_of_a_built_in_role_equal_its_permissions() {
        for permissions in BuiltInRole::ALL.map(BuiltInRole::permissions) {
            assert_eq!(Permissions::of(&permissions.to_rules()), permissions);
        }
    }

    #[test]
    fn only_admins_reveal_secrets() {
        for role in BuiltInRole::ALL {
            let reveals = |kind: &AccessKind| role.permissions().contains(Verb::Reveal, *kind);
            assert_eq!(AccessKind::ALL.iter().any(reveals), role == BuiltInRole::Admin);
        }
    }
}
