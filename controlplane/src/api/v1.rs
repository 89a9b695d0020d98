//! Handlers of `/api/v1`, with one module per resource kind.

mod about;
mod backup;
mod blob;
mod blueprint;
mod claim;
mod cluster;
mod event;
mod federation;
mod host;
mod identity;
mod image;
mod import;
mod member;
mod metrics;
mod network;
mod operation;
mod scheduling;
mod site;
mod site_credential;
mod storage;
mod token;
mod view;
mod vm;

use super::routes::RouteTable;

/// Builds the route table.
///
/// List each resource kind after the kinds that it depends on, because `novacron apply` creates
/// resources in this order.
pub(super) fn routes() -> RouteTable {
    let mut groups = vec![
        about::health_group(),
        about::group(),
        identity::oidc::group(),
        identity::ldap::group(),
        cluster::group(),
        cluster::ha::group(),
        cluster::upgrade::group(),
        cluster::overview::group(),
        identity::pki::group(),
        event::group(),
        identity::audit::group(),
        blob::group(),
        identity::project::group(),
        identity::access::group(),
        identity::access::role::group(),
        identity::user::group(),
        identity::login::auth_group(),
        identity::login::group(),
        identity::api_token::group(),
        identity::access::binding::group(),
        site::group(),
        site_credential::group(),
        token::group(),
        member::group(),
        claim::group(),
        host::group(),
        scheduling::policy::host_groups(),
        scheduling::policy::policies(),
        network::managed::group(),
        network::managed::project_group(),
        identity::key::group(),
        identity::secret::group(),
        network::security_group::group(),
        image::group(),
        image::import::group(),
        storage::pool::group(),
        storage::volume::group(),
        storage::trash::group(),
        vm::group(),
        scheduling::group::group(),
        scheduling::capacity::group(),
        backup::repository::group(),
        backup::catalog::group(),
        backup::schedule::group(),
        blueprint::group(),
        blueprint::git::group(),
        import::group(),
        import::batch::group(),
        operation::group(),
        metrics::alert::group(),
        metrics::alert::silence::group(),
        metrics::alert::receiver::group(),
        metrics::alert::rule::group(),
        metrics::group(),
        scheduling::forecast::group(),
        scheduling::rebalance::group(),
        cluster::drill::group(),
    ];
    groups.extend(federation::groups());
    RouteTable(groups)
}
