//! What the files of a stolen host give to a thief who can also read the whole repository.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_agent::journal::{self, JournalStore};
use novacron_api::backup::BackupView;
use novacron_protocol::ObjectId;
use novacron_protocol::backup::keys::{DerivedKey, KeyScope};
use novacron_protocol::backup::objects::{ObjectAction, ObjectRequest};
use novacron_protocol::backup::repository::{RepositoryAccess, RepositorySecrets};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_repository::access::{self, MemberLink, StoreClient};
use novacron_repository::store::StoreError;
use novacron_repository::{BackupRequest, Progress, Repository};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;
use novacron_transport::{Endpoint, EndpointOptions, Identity, IdentityStore, Session};
use tokio::runtime::Runtime;

use super::support::{back_up, backups_of};
use crate::namespace::in_member_namespace;

const LIMIT: Duration = Duration::from_secs(60);

/// Runs the test in a repository named `default`, which `create` adds. It returns the store's credentials.
pub(super) fn with_stolen_host(
    name: &str,
    create: impl FnOnce(&Lab) -> Result<RepositorySecrets>,
) -> Result<()> {
    testing::as_root(CpuLoad::Low, || {
        let plan = Plan { name: name.to_owned(), members: 1, hosts: 3, driver: Driver::Qemu };
        let mut lab = Lab::lay_out_for_test(plan)?;
        lab.assign_sites()?;
        lab.start()?;
        let credentials = create(&lab)?;
        in_member_namespace(&mut lab, |lab| steal(lab, &credentials))?;
        lab.take_down()
    })
}

#[test]
fn directory_behind_a_member_gives_a_thief_only_the_past_of_one_site() -> Result<()> {
    with_stolen_host("stolen", |lab| lab.add_repository().map(|_| RepositorySecrets::default()))
}

/// h1 is stolen from the site of h2. h3 is in another site.
fn steal(lab: &mut Lab, credentials: &RepositorySecrets) -> Result<()> {
    let cli = lab.cli();
    lab.fleet().import_disk("tiny", &lab.guest)?;
    for (vm, host) in [("own", "h1"), ("neighbour", "h2"), ("foreign", "h3")] {
        cli.run_line(&format!("host label {host} name={host}"))?;
        cli.run_line(&format!(
            "vm create {vm} --image tiny --memory 64MiB --host-label name={host}"
        ))?;
    }
    // A schedule keeps the keys in the journal.
    cli.run(&["schedule", "create", "nightly", "--cron", "0 3 1 1 *", "--all", "backup"])?;
    let [own, neighbour, foreign] = ["own", "neighbour", "foreign"].map(|vm| back_up(lab, vm));
    let (own, neighbour, foreign) = (own?, neighbour?, foreign?);
    lab.hosts[0].agent.kill()?;

    let data = lab.hosts[0].data().to_owned();
    let stolen = journaled_access(&data)?;
    ensure!(
        stolen.secrets == RepositorySecrets::default(),
        "the host has the key or the credentials"
    );
    let reads = |backup: &BackupView| can_read(&stolen, credentials, backup);
    ensure!([reads(&own)?, reads(&neighbour)?, reads(&foreign)?] == [true, true, false]);

    let thief = Arc::new(Thief::connect(lab, &data)?);
    thief.clone().vandalize(&stolen, credentials, &foreign)?;
    wait::for_true("the audit record", LIMIT, || {
        Ok(cli.run_line("audit list -A")?.contains("hosts can only add backups"))
    })?;
    let verified = cli.run_line("repository verify default")?;
    ensure!(verified.contains("4 backup(s) are intact"), "{verified}");
    let forged = backups_of(lab, "foreign")?.into_iter().find(|it| it.manifest != foreign.manifest);
    ensure!(forged.context("the scan missed the forgery")?.distrust.is_some());

    cli.run_line("host revoke h1")?;
    let later = back_up(lab, "neighbour")?;
    ensure!(!reads(&later)?, "the key was not rotated");
    ensure!(backups_of(lab, "own")?[0].distrust.is_some(), "its last backup could be the thief's");
    cli.run_line("repository rotate-keys --site edge")?;
    let rotated = back_up(lab, "foreign")?.statistics.context("no statistics")?;
    ensure!(rotated.stored.0 > 0, "a new key cannot reuse old data");
    // Another site's host gets the key of an earlier generation for this.
    cli.run_line("host label h3 name=h2")?;
    cli.run_line(&format!("backup restore {} --as copy --host h3", neighbour.meta.id))?;
    lab.hosts[2].agent.kill()?;
    ensure!(!can_read(&journaled_access(lab.hosts[2].data())?, credentials, &neighbour)?);
    Ok(())
}

fn journaled_access(data: &Path) -> Result<RepositoryAccess> {
    let copy = tempfile::tempdir()?;
    let from = data.join(journal::DIR);
    process::run("cp", &["-a", &from.to_string_lossy(), &copy.path().to_string_lossy()])?;
    let (_, journal) = JournalStore::open(&copy.path().join(journal::DIR), |_| true)?;
    journal.desired.repositories.into_iter().next().context("the journal has no repository")
}

/// Whether any key in `stolen` opens `backup`, with direct access to the store.
fn can_read(
    stolen: &RepositoryAccess,
    credentials: &RepositorySecrets,
    backup: &BackupView,
) -> Result<bool> {
    let id = backup.manifest.to_string();
    let mut scopes =
        Repository::list_all(&*access::open_store(&stolen.location, credentials, None)?)?
            .into_iter();
    let (scope, _) =
        scopes.find(|(_, ids)| ids.contains(&id)).context("the backup is not in the store")?;
    let keys = stolen.keys.scopes.values().chain([&stolen.keys.config, &stolen.keys.signing]);
    for key in keys {
        let mut direct = RepositoryAccess {
            via_member: false,
            secrets: credentials.clone(),
            ..stolen.in_scope(scope)
        };
        direct.keys.scopes.insert(scope, *key);
        if access::open(&direct, &StoreClient::default())?.manifest(&id).is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A session with the stolen host's certificate.
#[derive(Debug)]
struct Thief {
    session: Session,
    /// The latest request, which has a valid token.
    last: Mutex<Option<ObjectRequest>>,
    _endpoint: Endpoint,
    runtime: Runtime,
}

impl Thief {
    fn connect(lab: &Lab, data: &Path) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (identity, _entered) = (IdentityStore::new(Identity::load(data)?), runtime.enter());
        let endpoint = Endpoint::bind("0.0.0.0:0".parse()?, identity, EndpointOptions::default())?;
        let member = (lab.network.subnet.member_address(1), 7410).into();
        let session = runtime.block_on(Box::pin(endpoint.connect(member, None)))?;
        Ok(Self { session, last: Mutex::default(), _endpoint: endpoint, runtime })
    }

    /// Tries to delete and replace every object, and adds a backup of the VM of `foreign`.
    fn vandalize(
        self: Arc<Self>,
        stolen: &RepositoryAccess,
        credentials: &RepositorySecrets,
        foreign: &BackupView,
    ) -> Result<()> {
        let client = StoreClient { throttle: None, members: Some(self.clone()) };
        let writable = stolen.for_backups_of(&foreign.meta.project).context("no scope")?;
        let repository = access::open(&writable, &client)?;
        let own = repository.manifest(&repository.list()?[0])?;
        ensure!(repository.delete(&own.id).is_err());

        let valid = self.last.lock().unwrap().clone().context("no request")?;
        let store = access::open_store(&stolen.location, credentials, None)?;
        let objects = [store.list("backups")?, store.list("packs")?].concat();
        ensure!(objects.len() >= 6, "{objects:?}");
        for object in objects {
            let [kind, scope, name] = Vec::from_iter(object.key.splitn(3, '/'))[..] else {
                continue;
            };
            let (key, scope) = (format!("{kind}/{name}"), scope.parse()?);
            let is_own = scope == writable.scope;
            let ask = |key: &str, action, body: &[u8]| {
                self.access(
                    ObjectRequest { key: key.to_owned(), scope, action, ..valid.clone() },
                    body,
                )
                .is_ok()
            };
            ensure!(ask(&key, ObjectAction::Get, &[]) == is_own, "{object:?}");
            for key in
                [key.clone(), format!("{key}.1"), format!("../{}", object.key), "config".to_owned()]
            {
                let harms = ask(&key, ObjectAction::Delete, &[])
                    || ask(&key, ObjectAction::Put { len: 1 }, &[0]);
                ensure!(!harms, "{key} in {scope}");
            }
            ensure!(is_own || self.key(stolen.id, scope).is_err());
        }

        let mut metadata =
            novacron_protocol::backup::catalog::BackupMetadata::from_bytes(&own.metadata)?;
        (metadata.origin.vm, metadata.origin.vm_name) = (foreign.vm, foreign.vm_name.clone());
        let (id, metadata) = (uuid::Uuid::new_v4().to_string(), metadata.to_bytes());
        repository.backup(
            &BackupRequest { id: &id, metadata: &metadata, ..Default::default() },
            &Progress::default(),
        )?;
        Ok(())
    }

    fn call(&self, request: &CallRequest, body: &[u8]) -> Result<(CallResponse, Vec<u8>)> {
        self.runtime.block_on(Box::pin(async {
            let (response, mut rest) =
                self.session.call_with_body(TrafficClass::Bulk, request, body, LIMIT).await?;
            Ok((response, rest.read_to_end(64 << 20).await?.into()))
        }))
    }
}

impl MemberLink for Thief {
    fn access(&self, request: ObjectRequest, body: &[u8]) -> Result<Vec<u8>, StoreError> {
        *self.last.lock().unwrap() = Some(request.clone());
        match self.call(&CallRequest::RepositoryObject(Box::new(request)), body) {
            Ok((CallResponse::RepositoryObject(result), bytes)) => result.map(|_| bytes),
            other => Err(StoreError::Denied(format!("{other:?}"))),
        }
    }

    fn key(&self, repository: ObjectId, scope: KeyScope) -> Result<DerivedKey, StoreError> {
        match self.call(&CallRequest::RepositoryKey { repository, scope }, &[]) {
            Ok((CallResponse::RepositoryKey(key), _)) => Ok(key),
            other => Err(StoreError::Denied(format!("{other:?}"))),
        }
    }
}
