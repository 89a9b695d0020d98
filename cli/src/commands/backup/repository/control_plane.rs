//! `novacron repository fetch-control-plane`: reads a control-plane backup without a cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use novacron_atomic_file::{AtomicFile, Fsync};
use novacron_protocol::UtcTime;
use novacron_protocol::backup::maintenance::{CONTROL_PLANE, parse_control_plane_id};
use novacron_repository::{Progress, Repository};
use serde_json::json;

use crate::commands::backup::location::LocationArgs;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub(crate) struct FetchArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// Path of the backup file to create, for `novacron-controlplane restore`
    file: PathBuf,
    /// Read the recovery key, or the repository's own key, from this file
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// Fetch the backup with this ID instead of the newest
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
}

pub(super) fn fetch(invocation: &Invocation, args: &FetchArgs) -> CliResult {
    if args.file.exists() {
        return Err(failure(format!("{} already exists", args.file.display())));
    }
    let key = args.location.key(&args.key_file)?;
    let store = args.location.store()?;
    Repository::open(Arc::clone(&store), &key).map_err(failure)?;
    // Any host can choose the ids in its site's scopes.
    let all = Repository::list_all(&*store)
        .map_err(failure)?
        .into_iter()
        .filter(|it| it.0.site().is_none());
    let scopes = BTreeMap::from_iter(
        all.flat_map(|(scope, ids)| ids.into_iter().map(move |id| (id, scope))),
    );
    let found = (scopes.keys())
        .filter(|id| args.backup.as_ref().is_none_or(|wanted| wanted == *id))
        .filter_map(|id| Some((parse_control_plane_id(id)?, id)));
    let hint = "list the backups with `novacron backup offline list`, and pass one to --backup";
    // A backup from a clock that was ahead may be older than all others.
    let newest =
        found.clone().max_by_key(|((cluster, at), _)| (*cluster, *at <= invocation.now, *at));
    let (Some(((first, _), _)), Some(((cluster, at), id))) = (found.min(), newest) else {
        return Err(failure("the repository has no such backup").hint(hint));
    };
    if first != cluster {
        return Err(failure("the repository has backups of several clusters").hint(hint));
    }
    let repository = Repository::open_scope(store, &key, scopes[id]).map_err(failure)?;
    let (manifest, progress) = (repository.manifest(id).map_err(failure)?, Progress::default());
    let (partial, file) = AtomicFile::create(&args.file).map_err(failure)?;
    repository.restore_to_file(&manifest, CONTROL_PLANE, &file, &progress).map_err(failure)?;
    partial.commit(&file, Fsync::Yes).map_err(failure)?;
    let text = format!("{}: backup {id}, taken {}\n", args.file.display(), UtcTime(at));
    invocation.output.print(&json!({ "id": id, "taken_at": UtcTime(at) }), text)
}

fn failure(cause: impl std::fmt::Display) -> CliError {
    CliError::new(format!("cannot fetch the control-plane backup: {cause}"))
}
