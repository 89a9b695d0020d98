//! Repositories on a real MinIO server, over TLS.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use novacron_repository::RepositoryError;
use novacron_repository::store::{Direction, ObjectStore, S3Config, S3Store, StoreError};
use parking_lot::Mutex;

use crate::support::{Fixture, TestDisk, noise};

/// MinIO's default user name and password.
const ADMIN: &str = "minioadmin";

/// A server with the buckets `plain` and `locked`.
struct Minio {
    dir: tempfile::TempDir,
    address: SocketAddr,
    process: Mutex<Option<Child>>,
}

impl Minio {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        fs::write(dir.path().join("public.crt"), identity.cert.pem()).unwrap();
        fs::write(dir.path().join("private.key"), identity.signing_key.serialize_pem()).unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let server = Self { dir, address, process: Mutex::default() };
        server.start();
        server.curl("plain", &["-XPUT"]).unwrap();
        server.curl("locked", &["-XPUT", "-Hx-amz-bucket-object-lock-enabled:true"]).unwrap();
        server
    }

    fn start(&self) {
        let mut minio = Command::new("minio");
        minio.args(["server", "--certs-dir", ".", "--address", &self.address.to_string(), "data"]);
        minio.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]).current_dir(&self.dir);
        *self.process.lock() =
            Some(minio.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let deadline = Instant::now() + Duration::from_secs(120);
        while let Err(error) = self.curl("minio/health/cluster", &[]) {
            assert!(Instant::now() < deadline, "MinIO did not start: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn kill(&self) {
        if let Some(mut process) = self.process.lock().take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Sends a request with an independent client, and returns the response.
    fn curl(&self, path: &str, args: &[&str]) -> Result<String, String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-sk",
            "--noproxy",
            "*",
            "--fail-with-body",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
        ]);
        curl.args(["-u", &format!("{ADMIN}:{ADMIN}"), &format!("https://{}/{path}", self.address)]);
        let output = curl.args(args).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    /// Limits the bucket `plain` to `bytes`, or lifts its limit if that is 0.
    fn set_quota(&self, bytes: u64) {
        let body = format!(r#"{{"quota":{bytes},"size":{bytes},"quotatype":"hard"}}"#);
        let digest = ring::digest::digest(&ring::digest::SHA256, body.as_bytes());
        let hex: Vec<_> = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let args = ["-XPUT", "-d", &body, &format!("-Hx-amz-content-sha256:{}", hex.concat())];
        self.curl("minio/admin/v3/set-bucket-quota?bucket=plain", &args).unwrap();
    }

    fn config(&self, path: &str) -> S3Config {
        S3Config {
            url: format!("https://{}/{path}", self.address),
            region: "us-east-1".to_owned(),
            access_key_id: ADMIN.to_owned(),
            secret_access_key: ADMIN.to_owned(),
            ca: Some(fs::read_to_string(self.dir.path().join("public.crt")).unwrap()),
            ..S3Config::default()
        }
    }

    fn store(&self, path: &str, lock_days: u32) -> Arc<dyn ObjectStore> {
        Arc::new(S3Store::new(S3Config { lock_days, ..self.config(path) }).unwrap())
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.kill();
    }
}

#[test]
fn s3_meets_the_contract_and_names_wrong_settings() {
    let server = Minio::new();
    super::check_contract(&*server.store("plain", 0));
    super::check_contract(&*server.store("locked/with/prefix", 0));
    assert!(!server.curl("locked?versions=", &[]).unwrap().contains("a/one"));

    let error = |config| S3Store::new(config).unwrap().get("a/one").unwrap_err().to_string();
    assert!(error(server.config("absent")).contains("NoSuchBucket"));
    assert!(error(S3Config { ca: None, ..server.config("plain") }).contains("certificate"));
    let wrong = S3Config { secret_access_key: "wrong".into(), ..server.config("plain") };
    assert!(error(wrong).starts_with("access to the repository is denied"));
    let error = server.store("plain", 1).retain("ab/two").unwrap_err().to_string();
    assert!(error.starts_with("cannot apply Object Lock"), "{error}");

    // A page of a listing has 1,000 entries.
    let store = server.store("plain", 0);
    (0..1_001).for_each(|number| store.put(&format!("many/{number}"), b"").unwrap());
    assert_eq!(store.list("many").unwrap().len(), 1_001);
}

#[test]
fn throttle_sees_every_byte_in_small_steps() {
    let (server, totals) = (Minio::new(), Arc::new(Mutex::new([0, 0])));
    let counted = Arc::clone(&totals);
    let throttle = move |direction: Direction, bytes: usize| {
        assert!(bytes <= 64 << 10);
        counted.lock()[direction as usize] += bytes;
    };
    let config = S3Config { throttle: Some(Arc::new(throttle)), ..server.config("plain") };
    let (store, data) = (S3Store::new(config).unwrap(), noise(1, 3 << 20));
    store.put("large", &data).unwrap();
    assert!(store.get_range("large", 1 << 20, 2 << 20).unwrap() == data[1 << 20..]);
    assert_eq!(*totals.lock(), [3 << 20, 2 << 20]);
}

#[test]
fn damage_crashes_and_races_harm_no_other_backup() {
    let (server, next) = (Minio::new(), AtomicUsize::new(0));
    let path = || format!("plain/{}", next.fetch_add(1, Ordering::Relaxed));
    crate::faults::run_all(&|| server.store(&path(), 0));
}

#[test]
fn full_bucket_and_killed_server_are_named_and_the_backup_resumes() {
    let server = Arc::new(Minio::new());
    let fixture = Fixture::new(&|| server.store("plain", 0));
    let (old, new) = (TestDisk::new(1, 20), TestDisk::new(2, 80));
    fixture.backup("a1", None, &old).unwrap();

    server.set_quota(1_000);
    let error = fixture.backup("b1", None, &new).unwrap_err();
    assert!(error.to_string().starts_with("the repository is full"), "{error}");
    let large = fixture.store.put("large", &vec![0; 16 << 20]);
    assert!(matches!(large, Err(StoreError::Full(_))), "{large:?}");
    server.set_quota(0);

    let (victim, packs) = (Arc::clone(&server), AtomicUsize::new(0));
    let failing = fixture.intercept(move |_, request| {
        if request.starts_with("put packs/") && packs.fetch_add(1, Ordering::SeqCst) == 6 {
            victim.kill();
        }
        Ok(())
    });
    let error = failing.backup("b1", None, &new).unwrap_err();
    assert!(error.to_string().starts_with("the repository is unreachable"), "{error}");
    assert!(error.is_transient());
    server.start();
    assert!(fixture.backup("b1", None, &new).unwrap().stored_bytes < new.bytes.len() as u64);
    fixture.assert_restores("a1", &old);
    fixture.assert_restores("b1", &new);
}

#[test]
fn object_lock_covers_reused_packs_and_is_never_shortened() {
    let (server, disk) = (Minio::new(), TestDisk::new(1, 20));
    let short = Fixture::new(&|| server.store("locked", 1));
    let long =
        Fixture { store: server.store("locked", 30), ..short.clone() }.intercept(|_, _| Ok(()));
    let first = short.backup("a1", None, &disk).unwrap();
    let packs = short.objects("packs");
    // The responses differ only in their dates, so they sort by them.
    let locks = || {
        let lock = |key| server.curl(&format!("locked/{key}?retention="), &[]).unwrap();
        packs.iter().map(|pack| lock(&pack.key)).collect::<Vec<_>>()
    };
    let before = locks();
    let second = long.backup("a2", Some(&first), &disk).unwrap();
    let extended = locks();
    assert!(extended.iter().min() > before.iter().max(), "{before:?} {extended:?}");
    short.backup("a3", Some(&second), &disk).unwrap();
    assert_eq!(locks(), extended);

    let refused = short.repository.delete("a1");
    assert!(matches!(refused, Err(RepositoryError::Store(StoreError::Locked(_)))), "{refused:?}");
    assert!(matches!(short.store.delete(&packs[0].key), Err(StoreError::Locked(_))));
    assert!(matches!(short.store.retain("packs/absent"), Err(StoreError::NotFound(_))));
    short.prune().unwrap();
    short.assert_restores("a1", &disk);
}
