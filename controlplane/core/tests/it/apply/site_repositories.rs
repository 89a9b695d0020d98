//! Repositories that belong to a site, and the limits per site.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{BackupCommand, NewBackup};
use novacron_controlplane_core::outcome::{ApplyResult, RejectionCode};
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::Labels;
use novacron_protocol::backup::repository::{RepositoryLocation, RepositorySettings};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::REPOSITORIES_PER_SITE_MAX;
use novacron_protocol::schedule::ScheduleSettings;
use serde_json::json;

use super::backups::object;
use super::schedules;
use super::sites::two_shops;
use crate::fixture::{Fixture, code, host, name, operation, vm};

/// Creates the repository `r<n>` of `site`. All have the same directory.
fn create(lab: &mut Fixture, n: u128, site: &str) -> ApplyResult {
    let location = RepositoryLocation::Directory { path: "/mnt/nas".to_owned() };
    let settings =
        RepositorySettings { site: Some(name(site)), ..RepositorySettings::new(location) };
    let spec = RepositorySpec {
        settings,
        secrets: Sealed { key: 1, bytes: vec![1] },
        imported: false,
        is_scoped: false,
    };
    lab.apply(Command::create(Manifest::new(object(n), name(&format!("r{n}")), spec)))
}

fn has_key(lab: &Fixture, n: u128) -> bool {
    !lab.state.desired_set(host(n)).unwrap().repositories.is_empty()
}

#[test]
fn only_the_hosts_of_its_site_use_a_repository() {
    let mut lab = two_shops();
    create(&mut lab, 700, "a").unwrap();
    create(&mut lab, 701, "b").unwrap();
    lab.run_vm(1, "near", 1);
    lab.run_vm(2, "far", 3);
    let maintainer = lab.state.maintenance_host(lab.state.repository(object(701)).unwrap());
    assert_eq!(maintainer.map(|it| it.meta.id), Some(host(3)));

    let action = serde_json::from_value(json!({ "kind": "backup", "repository": "r700" })).unwrap();
    schedules::create(
        &mut lab,
        800,
        ScheduleSettings::new("@daily", action, Some(Labels::default())),
    );
    let is_scheduled =
        |lab: &Fixture, n| lab.state.has_backup_schedule(lab.state.vm(vm(n)).unwrap());
    assert!(is_scheduled(&lab, 1) && has_key(&lab, 1));
    assert!(!is_scheduled(&lab, 2) && !has_key(&lab, 3));

    for (n, is_accepted) in [(1, true), (2, false)] {
        let (id, operation, repository) = (object(810 + n), operation(810 + n), Some(name("r700")));
        let new = NewBackup { id, operation, vm: vm(n), repository, full: false, protected: false };
        assert_eq!(lab.apply(BackupCommand::Start(new)).is_ok(), is_accepted);
    }

    let mut moved = Manifest::<HostSpec>::from(lab.state.host(host(1)).unwrap());
    moved.spec.site = Some(name("b"));
    lab.apply(Command::update(moved, None)).unwrap();
    assert!(!is_scheduled(&lab, 1) && !has_key(&lab, 1));
}

#[test]
fn the_limit_on_repositories_applies_to_each_site() {
    let mut lab = two_shops();
    for n in 0..REPOSITORIES_PER_SITE_MAX as u128 {
        create(&mut lab, 10_000 + n, "a").unwrap();
    }
    assert_eq!(code(create(&mut lab, 700, "a")), RejectionCode::LimitReached);
    create(&mut lab, 700, "b").unwrap();
}

mod long {
    use novacron_controlplane_core::resources::pool::StoragePoolSpec;
    use novacron_protocol::network::{NetworkLink, NetworkSpec};
    use novacron_protocol::site::SiteSpec;
    use novacron_protocol::storage::pool::{PoolBackend, PoolSettings};

    use super::{Command, Fixture, Labels, Manifest, create, name, object};

    #[test]
    fn a_cluster_holds_2500_sites_with_three_networks_pools_and_repositories_each() {
        let mut lab = Fixture::new();
        for s in 0..2_500_u128 {
            let site = format!("shop-{s}");
            let labels = Labels::from_pairs([format!("site={site}").as_str()]).unwrap();
            let manifest = Manifest::new(object(s), name(&site), SiteSpec::default());
            lab.apply(Command::create(manifest)).unwrap();
            for k in 0..3 {
                let (n, own) = (10_000 + s * 3 + k, name(&format!("{site}-{k}")));
                let subnet = format!("10.{k}.0.0/24").parse().unwrap();
                let mut network = NetworkSpec::new(NetworkLink::Vxlan { nat: true }, [subnet]);
                network.host_selector = labels.clone();
                lab.apply(Command::create(Manifest::new(object(n), own.clone(), network))).unwrap();
                let backend = PoolBackend::LocalDirectory { path: format!("/mnt/pool{k}") };
                let mut settings = PoolSettings::new(backend);
                settings.host_labels = labels.clone();
                let pool = StoragePoolSpec::new(settings);
                lab.apply(Command::create(Manifest::new(object(n), own, pool))).unwrap();
                create(&mut lab, n, &site).unwrap();
            }
        }
        assert_eq!(lab.state.repositories().count(), 7_500);
    }
}
