//! Rules for creating, updating and deleting roles and bindings.

use novacron_protocol::limits::BINDINGS_PER_SCOPE_MAX;
use novacron_protocol::{Name, UserId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Rejection, RejectionCode};
use crate::rejection::check_limit;
use crate::resources::identity::access::{
    Binding, BindingKey, BindingSpec, BuiltInRole, Permissions, RoleSpec, Subject,
};
use crate::store::{DEFAULT_PROJECT, Manifest};

impl Lifecycle for RoleSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        if BuiltInRole::named(new.name.as_str()).is_some() {
            let message = format!("{} is the name of a built-in role", new.name);
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        tx.create(new, format!("role {} created", new.name))
    }
}

impl Lifecycle for BindingSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let Self { subject, role, cluster_wide, site } = &new.spec;
        if *cluster_wide && site.is_some() {
            return Err(Rejection::invalid("site", "a binding in a site cannot be cluster-wide"));
        }
        if new.spec.is_of_cluster() && new.project.as_str() != DEFAULT_PROJECT {
            let (field, noun) = match site {
                Some(_) => ("site", "a binding in a site"),
                None => ("cluster_wide", "a cluster-wide binding"),
            };
            let message = format!("{noun} must be in project {DEFAULT_PROJECT}");
            return Err(Rejection::invalid(field, message));
        }
        site.iter().try_for_each(|site| tx.require_site(site))?;
        let project = (!cluster_wide).then_some(&new.project);
        let (scope, key) = match (site, project) {
            (Some(site), _) => (format!("in site {site}"), BindingKey::Site(site.clone())),
            (None, Some(it)) => (format!("in project {it}"), BindingKey::Scope(Some(it.clone()))),
            (None, None) => ("cluster-wide".to_owned(), BindingKey::Scope(None)),
        };
        let Some(granted) = tx.granted_by_binding(&new.spec, &new.project) else {
            return Err(Rejection::not_found(format!("role {role}")).on("role"));
        };
        if granted == Permissions::NONE {
            return Err(Rejection::invalid("role", format!("role {role} grants nothing {scope}")));
        }
        let subject = match subject {
            Subject::User(id) => tx.resources.users.require(*id)?.to_string(),
            Subject::Group(name) => format!("group {name}"),
        };
        let count = tx.resources.bindings.ids_with_key(&key).len();
        check_limit(count, BINDINGS_PER_SCOPE_MAX, format_args!("bindings {scope}"))?;
        tx.create(new, format!("binding {} created: {subject} has role {role} {scope}", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &Binding, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }
}

impl Transaction<'_> {
    /// Deletes the bindings that name `user`.
    pub(crate) fn remove_bindings_of(&mut self, user: UserId) {
        self.remove_bindings(&BindingKey::Subject(Subject::User(user)));
    }

    /// Deletes the bindings of `project`.
    pub(crate) fn remove_bindings_in(&mut self, project: &Name) {
        self.remove_bindings(&BindingKey::Scope(Some(project.clone())));
    }

    fn remove_bindings(&mut self, key: &BindingKey) {
        let bindings: Vec<Binding> = self.resources.bindings.with_key(key).cloned().collect();
        for binding in &bindings {
            self.delete(binding);
        }
    }
}
