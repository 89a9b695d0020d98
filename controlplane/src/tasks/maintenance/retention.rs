//! Applies a repository's retention policy to the catalog and to control-plane backups.

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::backup::catalog::BackupSpec;
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::backup::maintenance::parse_control_plane_id;
use novacron_protocol::backup::repository::RepositorySettings;
use novacron_protocol::{ObjectId, Timestamp};
use novacron_repository::{RetentionCandidate, RetentionPolicy};

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Returns the backups that are protected in any repository, which keeps all their copies.
pub(super) fn protected_manifests(state: &State) -> BTreeSet<ObjectId> {
    let protected = state.store::<BackupSpec>().iter().filter(|backup| backup.spec.protected);
    protected.map(|backup| backup.spec.manifest).collect()
}

/// Returns the backups among `listed`, the ids in `repository`, that `settings` does not keep.
///
/// Young and damaged backups, and those outside the catalog, neither expire nor displace another. One
/// that may be forged displaces only others of that kind.
pub fn expired(
    state: &State,
    repository: ObjectId,
    listed: &BTreeSet<String>,
    settings: &RepositorySettings,
    now: Timestamp,
) -> BTreeSet<String> {
    let all_protected = protected_manifests(state);
    let describe = |id: &str| {
        if let Some((cluster, at)) = parse_control_plane_id(id) {
            let candidate =
                RetentionCandidate { sequence: at.0, created_ms: at.0, protected: false };
            let is_old = settings.min_age().0 == 0 || at + settings.min_age() <= now;
            return is_old.then(|| ((cluster.to_owned(), true), candidate, None));
        }
        let backup = state.backup_at(repository, id.parse().ok()?)?;
        let candidate = RetentionCandidate {
            sequence: backup.sequence()?,
            created_ms: backup.time().0,
            protected: all_protected.contains(&backup.spec.manifest),
        };
        let group = (backup.spec.origin.vm.to_string(), backup.is_dependable());
        (backup.state() == BackupState::Complete && !backup.is_younger(settings.min_age(), now))
            .then_some((group, candidate, backup.status.reported_in))
    };
    let mut groups = BTreeMap::<_, (Vec<_>, Vec<RetentionCandidate>)>::new();
    for id in listed {
        // A backup from a host with a wrong clock must not take up a day, month or year.
        let described = describe(id).filter(|(_, it, _)| it.created_ms < now.0 + DAY_MS);
        if let Some((group, candidate, reported_in)) = described {
            let (ids, candidates) = groups.entry(group).or_default();
            ids.push((id, reported_in));
            candidates.push(candidate);
        }
    }
    let counts = settings.retention;
    let policy = RetentionPolicy {
        last: counts.last,
        daily: counts.daily,
        weekly: counts.weekly,
        monthly: counts.monthly,
        yearly: counts.yearly,
    };
    let lock_ms = u64::from(settings.location.lock_days()) * DAY_MS;
    let mut expired = BTreeSet::new();
    for (ids, candidates) in groups.into_values() {
        let kept = policy.keep(&candidates, &TimeZone::UTC);
        // A host that finds no parent takes the sequence number from its clock.
        let reported_last = ids.iter().filter_map(|(_, reported_in)| *reported_in).max();
        for (((id, reported_in), candidate), is_kept) in ids.into_iter().zip(candidates).zip(kept) {
            let is_kept = is_kept || (reported_in.is_some() && reported_in == reported_last);
            if !is_kept && candidate.created_ms + lock_ms <= now.0 {
                expired.insert(id.clone());
            }
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use novacron_protocol::backup::repository::RepositoryLocation;

    use super::*;

    #[test]
    fn locked_unknown_and_future_backups_do_not_expire_or_displace_others() {
        let id = |cluster: &str, day: u64| format!("control-plane-{cluster}-{}", day * DAY_MS);
        let repository = ObjectId::from_uuid(uuid::Uuid::nil());
        let listed =
            [id("a", 1), id("a", 8), id("a", 9), id("a", 99), id("b", 1), repository.to_string()];
        let (listed, now) = (BTreeSet::from(listed), Timestamp(10 * DAY_MS));
        let run = |lock_days, min_age_hours| {
            let (url, region, ca, site) = (String::new(), None, None, None);
            let location = RepositoryLocation::S3 { url, region, ca, lock_days, site };
            let mut settings = RepositorySettings::new(location);
            (settings.retention.last, settings.min_age_hours) = (1, min_age_hours);
            Vec::from_iter(expired(&State::default(), repository, &listed, &settings, now))
        };
        assert_eq!(run(0, None), [id("a", 8), id("a", 1)]);
        assert_eq!(run(3, None), [id("a", 1)]);
        assert_eq!(run(0, Some(25)), [id("a", 1)], "a young backup displaces none");
    }
}
