//! Queries on projects.

use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{Name, VolumeId};

use super::State;
use crate::outcome::Rejection;
use crate::resources::ResourceId;
use crate::resources::event::{Event, EventKind};
use crate::resources::host::Host;
use crate::resources::identity::access::{Permissions, Principal};
use crate::resources::identity::project::{DEFAULT_PROJECT_ID, Project};
use crate::store::DEFAULT_PROJECT;

impl State {
    /// Finds a project by name.
    pub fn project(&self, name: &str) -> Option<&Project> {
        match name {
            DEFAULT_PROJECT => self.resources.projects.get(DEFAULT_PROJECT_ID),
            _ => self.resources.projects.by_name(DEFAULT_PROJECT, &name.parse().ok()?),
        }
    }

    pub(crate) fn require_project(&self, name: &Name) -> Result<&Project, Rejection> {
        self.project(name.as_str()).ok_or_else(|| Rejection::not_found(format!("project {name}")))
    }

    /// Returns the project of a resource. `None` if it is missing or the cluster owns it.
    pub fn project_of(&self, id: ResourceId) -> Option<&Name> {
        self.resources.project_of(id)
    }

    /// Finds a detached volume of `project`, and its host.
    pub fn volume_in(&self, project: &Name, id: VolumeId) -> Option<(&Host, &Volume)> {
        self.volume(id).filter(|(_, volume)| volume.is_in(project))
    }

    /// Whether `who` may see `event`. That needs the right to read both events and the kind of
    /// object that the event describes.
    pub fn shows_event(&self, who: &Principal, event: &Event) -> bool {
        // The events of a deleted project belong to the cluster, even if its name is reused.
        let project = event.project.as_ref().filter(|name| {
            self.project(name.as_str()).is_some_and(|it| it.status.created <= event.index)
        });
        let kind = match event.kind {
            EventKind::VolumeChanged => AccessKind::Volumes,
            // An alert for a deleted VM or a group of VMs can name any project's VMs.
            EventKind::AlertFired | EventKind::AlertResolved if project.is_none() => {
                AccessKind::Alerts
            }
            _ => event.object.map_or(AccessKind::Events, |id| id.kind().access()),
        };
        let may_name_any_vm = project.is_none()
            && matches!(
                event.kind,
                EventKind::AccessRefused | EventKind::HostDrainStopped | EventKind::OperationEnded
            );
        let suffices = |permissions: Permissions, kind: AccessKind| {
            let reads = |kind| permissions.contains(Verb::Read, kind);
            reads(AccessKind::Events) && reads(kind) && (!may_name_any_vm || reads(AccessKind::Vms))
        };
        let suffices_in_site = |object: ResourceId| {
            let held = self.site_permissions(who, object);
            match kind {
                // No role in a site has `read alerts`. The alert can name any VM of the site.
                AccessKind::Alerts => {
                    suffices(held, AccessKind::Hosts) && suffices(held, AccessKind::Vms)
                }
                _ => suffices(held, kind),
            }
        };
        suffices(self.permissions(who, project), kind) || event.object.is_some_and(suffices_in_site)
    }
}
