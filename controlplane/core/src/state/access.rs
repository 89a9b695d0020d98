//! Computes a user's permissions from roles and bindings.
//!
//! Throughout this module, a `project` of `None` stands for cluster-wide.

use novacron_protocol::identity::access::{AccessKind, TokenScope, Verb};
use novacron_protocol::{Name, UserId};

use super::State;
use crate::resources::identity::access::{
    BindingKey, BindingSpec, BuiltInRole, Credential, Permissions, Principal, Subject,
};
use crate::resources::user::UserSpec;
use crate::store::DEFAULT_PROJECT;

impl State {
    /// Whether `who` has a permission in `project`, or cluster-wide if that is `None`.
    pub fn allows(
        &self,
        who: &Principal,
        verb: Verb,
        kind: AccessKind,
        project: Option<&Name>,
    ) -> bool {
        self.permissions(who, project).contains(verb, kind)
    }

    /// Whether `project` exists and `who` has any permission in it.
    pub fn sees_project(&self, who: &Principal, project: &Name) -> bool {
        self.permissions(who, Some(project)).within_project() != Permissions::NONE
            && self.project(project.as_str()).is_some()
    }

    /// Returns the cluster-wide permissions of `who` and those in `project`, limited by the scope
    /// of their token. Reads only the bindings of this user and their groups.
    pub fn permissions(&self, who: &Principal, project: Option<&Name>) -> Permissions {
        if let Credential::Peer(cluster) = who.credential {
            let project = project.filter(|it| who.scope.project.as_ref() == Some(it));
            let granted = project.map(|project| self.peer_permissions(cluster, project));
            return granted.unwrap_or_default() & who.delegated;
        }
        self.permissions_of(who.user, &who.groups, &who.scope, project)
    }

    pub(super) fn permissions_of(
        &self,
        id: UserId,
        groups: &[String],
        token: &TokenScope,
        project: Option<&Name>,
    ) -> Permissions {
        let Some(user) = self.user(id).filter(|user| !user.spec.disabled) else {
            return Permissions::NONE;
        };
        let mut held = own_role(&user.spec);
        for scope in std::iter::once(None).chain(project.map(Some)) {
            for subject in subjects(id, groups) {
                let key = BindingKey::Grant(subject, scope.cloned());
                for binding in self.resources.bindings.with_key(&key) {
                    held = held | self.granted_by(&binding.spec.role, scope).unwrap_or_default();
                }
            }
        }
        if let Some(role) = &token.role {
            held = held & self.granted_by(role, token.project.as_ref()).unwrap_or_default();
        }
        match &token.project {
            None => held,
            Some(only) if project == Some(only) => held.within_project(),
            Some(_) => Permissions::NONE,
        }
    }

    /// Returns the permissions of a built-in or custom role, or `None` if it does not exist.
    pub fn role_permissions(&self, role: &Name) -> Option<Permissions> {
        BuiltInRole::named(role.as_str()).map(BuiltInRole::permissions).or_else(|| {
            Some(Permissions::of(&self.resources.roles.by_name(DEFAULT_PROJECT, role)?.spec.rules))
        })
    }

    /// Returns what a binding of `role` in `project` grants, or `None` if the role does not exist.
    /// In a project, only custom roles grant host powers.
    pub fn granted_by(&self, role: &Name, project: Option<&Name>) -> Option<Permissions> {
        let all = self.role_permissions(role)?;
        Some(match (project, BuiltInRole::named(role.as_str())) {
            (None, _) => all,
            (Some(_), None) => all.within_project(),
            (Some(_), Some(_)) => all.within_project().without_host_powers(),
        })
    }

    /// Like [`Self::granted_by`], for a binding that is stored in `project`.
    pub fn granted_by_binding(&self, spec: &BindingSpec, project: &Name) -> Option<Permissions> {
        let granted = self.granted_by(&spec.role, (!spec.is_of_cluster()).then_some(project))?;
        Some(if spec.site.is_some() { granted.within_site() } else { granted })
    }

    /// Whether `who` holds every permission that `user` would have with `spec` if enabled.
    pub fn holds_rights_of(&self, who: &Principal, user: UserId, spec: &UserSpec) -> bool {
        let holds = |wanted: Permissions, project: Option<&Name>| {
            wanted.first_missing_in(self.permissions(who, project)).is_none()
        };
        // Groups from an OIDC provider or LDAP directory are stored with the user's logins.
        let logins = self.resources.logins.iter().filter(|login| login.spec.user == user);
        let mut groups = spec.groups.clone();
        groups.extend(logins.flat_map(|login| login.spec.groups.iter().cloned()));
        groups.sort_unstable();
        groups.dedup();
        let mut bindings = subjects(user, &groups)
            .flat_map(|subject| self.resources.bindings.with_key(&BindingKey::Subject(subject)));
        holds(own_role(spec), None)
            && bindings.all(|binding| {
                let granted = self.granted_by_binding(&binding.spec, &binding.meta.project);
                holds(granted.unwrap_or_default(), binding.applies_in())
            })
    }
}

fn own_role(user: &UserSpec) -> Permissions {
    user.role.map_or(Permissions::NONE, |role| BuiltInRole::from(role).permissions())
}

pub(super) fn subjects(user: UserId, groups: &[String]) -> impl Iterator<Item = Subject> {
    groups.iter().cloned().map(Subject::Group).chain([Subject::User(user)])
}
