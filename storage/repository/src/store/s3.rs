//! A store in a bucket of an S3-compatible server, as in the Amazon S3 API Reference (2006-03-01).

use std::io::Read as _;
use std::time::Duration;
use std::{fmt, thread};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use md5::{Digest as _, Md5};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use ureq::http::{Request, Response};
use ureq::tls::{Certificate, PemItem};

use super::throttle::{Direction, Throttle, ThrottledReader};
use super::{OBJECT_BYTES_MAX, ObjectInfo, ObjectStore, StoreError, check_key, check_len};

/// Pauses before the retries of a request. Callers handle longer outages.
const RETRY_PAUSES_MS: [u64; 4] = [0, 250, 1_000, 3_000];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without progress after which a request fails. Throttled transfers have no total limit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
const LISTED_OBJECTS_MAX: usize = 10_000_000;

/// The settings of an [`S3Store`]. `Debug` omits the credentials.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("S3Config {{ url: {url:?}, .. }}")]
pub struct S3Config {
    /// `https://HOST[:PORT]/BUCKET[/PREFIX]`, or the same with `http`.
    pub url: String,
    pub region: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    /// PEM certificates to trust instead of the system's CAs.
    pub ca: Option<String>,
    /// Days for which [`ObjectStore::retain`] locks an object in compliance mode; 0 for no lock.
    pub lock_days: u32,
    pub throttle: Option<Throttle>,
}

/// An [`ObjectStore`] in an S3 bucket. It follows no redirects and ignores proxy variables.
pub struct S3Store {
    agent: ureq::Agent,
    bucket: Bucket,
    credentials: Credentials,
    /// Empty, or ends with a slash.
    prefix: String,
    lock_days: u32,
    throttle: Option<Throttle>,
}

impl fmt::Debug for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "S3Store({}{})", self.bucket.base_url(), self.prefix)
    }
}

type S3Response = Response<Vec<u8>>;

impl S3Store {
    /// Validates the settings without contacting the server.
    ///
    /// # Errors
    /// [`StoreError::Other`] if the URL or the CA certificates are invalid.
    pub fn new(config: S3Config) -> Result<Self, StoreError> {
        let (bucket, prefix) = parse_url(&config.url, config.region).ok_or_else(|| {
            StoreError::Other("an S3 URL has the form https://HOST[:PORT]/BUCKET[/PREFIX]".into())
        })?;
        let roots = match (&config.ca, bucket.base_url().scheme()) {
            (Some(pem), _) => parse_certificates(pem)?,
            (None, "http") => Vec::new(),
            (None, _) => novacron_http::system_roots(),
        };
        let agent = novacron_http::config(&roots)
            .max_idle_connections_per_host(10)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(IDLE_TIMEOUT))
            .timeout_per_write(Some(IDLE_TIMEOUT))
            .build()
            .new_agent();
        let credentials = Credentials::new(config.access_key_id, config.secret_access_key);
        let (lock_days, throttle) = (config.lock_days, config.throttle);
        Ok(Self { agent, bucket, credentials, prefix, lock_days, throttle })
    }

    fn path(&self, key: &str) -> Result<String, StoreError> {
        check_key(key).map(|()| format!("{}{key}", self.prefix))
    }

    /// Signs and sends a request about `key`, with retries.
    fn send<'a, A: S3Action<'a>>(
        &self,
        key: &str,
        mut action: A,
        body: Option<&[u8]>,
    ) -> Result<S3Response, StoreError> {
        if let Some(body) = body {
            // The server rejects a body that was damaged in transit. Object Lock requires this.
            action.headers_mut().insert("content-md5", BASE64_STANDARD.encode(Md5::digest(body)));
        }
        let mut pauses = RETRY_PAUSES_MS.into_iter();
        loop {
            let url = action.sign(SIGNATURE_TTL);
            let mut request = Request::builder().method(A::METHOD.to_str()).uri(url.as_str());
            for (name, value) in action.headers_mut().iter() {
                request = request.header(name, value);
            }
            let error = match self.exchange(request, body) {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => self.classify(key, &response),
                Err(error) => {
                    StoreError::Unavailable(format!("{}: {error}", self.bucket.base_url()))
                }
            };
            match (&error, pauses.next()) {
                (StoreError::Unavailable(_), Some(ms)) => thread::sleep(Duration::from_millis(ms)),
                _ => return Err(error),
            }
        }
    }

    fn exchange(
        &self,
        request: ureq::http::request::Builder,
        body: Option<&[u8]>,
    ) -> Result<S3Response, ureq::Error> {
        let throttle = self.throttle.as_ref();
        let response = match body {
            Some(inner) => {
                let mut body = ThrottledReader { inner, throttle, direction: Direction::Upload };
                let mut request = request.header("content-length", inner.len());
                // A server that refuses a large upload closes the connection, which would make a
                // full bucket look like an outage.
                if inner.len() > 64 << 10 {
                    request = request.header("expect", "100-continue");
                }
                self.agent.run(request.body(ureq::SendBody::from_reader(&mut body))?)?
            }
            None => self.agent.run(request.body(())?)?,
        };
        let ((parts, mut body), mut bytes) = (response.into_parts(), Vec::new());
        let inner = body.with_config().limit(OBJECT_BYTES_MAX + 1).reader();
        let mut body = ThrottledReader { inner, throttle, direction: Direction::Download };
        body.read_to_end(&mut bytes)?;
        Ok(Response::from_parts(parts, bytes))
    }

    fn classify(&self, key: &str, response: &S3Response) -> StoreError {
        let text = String::from_utf8_lossy(response.body());
        let document = roxmltree::Document::parse(&text).ok();
        let field = |name: &str| {
            document.as_ref()?.descendants().find(|node| node.has_tag_name(name))?.text()
        };
        let (code, message) = (field("Code").unwrap_or(""), field("Message").unwrap_or(""));
        let (status, url) = (response.status().as_u16(), self.bucket.base_url());
        let detail = format!("{url} responded with {status} {code:.64} {message:.200}");
        match (status, code) {
            (404, "NoSuchKey" | "NoSuchVersion") => StoreError::NotFound(key.to_owned()),
            // The response to HEAD has no body.
            (404, _) if text.is_empty() => StoreError::NotFound(key.to_owned()),
            (416, _) => StoreError::Truncated(key.to_owned()),
            (507, _) => StoreError::Full(detail),
            _ if code.contains("QuotaExceeded") => StoreError::Full(detail),
            (401 | 403, _) => StoreError::Denied(detail),
            (408 | 429 | 500 | 502.., _) | (_, "RequestTimeout" | "BadDigest") => {
                StoreError::Unavailable(detail)
            }
            _ => StoreError::Other(detail),
        }
    }

    fn head(&self, key: &str) -> Result<Option<S3Response>, StoreError> {
        let path = self.path(key)?;
        match self.send(key, self.bucket.head_object(Some(&self.credentials), &path), None) {
            Err(StoreError::NotFound(_)) => Ok(None),
            response => response.map(Some),
        }
    }

    fn malformed(&self, what: &str) -> StoreError {
        StoreError::Other(format!("{} sent an invalid {what}", self.bucket.base_url()))
    }
}

impl ObjectStore for S3Store {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let path = self.path(key)?;
        let action = self.bucket.put_object(Some(&self.credentials), &path);
        self.send(key, action, Some(bytes)).map(drop)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        let path = self.path(key)?;
        let action = self.bucket.get_object(Some(&self.credentials), &path);
        self.send(key, action, None).map(Response::into_body)
    }

    fn get_range(&self, key: &str, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        check_len(key, len as u64)?;
        if len == 0 {
            return Ok(Vec::new());
        }
        let (path, last) = (self.path(key)?, offset.saturating_add(len as u64 - 1));
        let mut action = self.bucket.get_object(Some(&self.credentials), &path);
        action.headers_mut().insert("range", format!("bytes={offset}-{last}"));
        match self.send(key, action, None)?.into_body() {
            bytes if bytes.len() == len => Ok(bytes),
            bytes if bytes.len() < len => Err(StoreError::Truncated(key.to_owned())),
            _ => Err(self.malformed("range")),
        }
    }

    fn size(&self, key: &str) -> Result<Option<u64>, StoreError> {
        let Some(head) = self.head(key)? else { return Ok(None) };
        header(&head, "content-length").map(Some).ok_or_else(|| self.malformed("object size"))
    }

    fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let prefix = self.path(folder.trim_end_matches('/'))? + "/";
        let (mut objects, mut token) = (Vec::new(), None::<String>);
        while objects.len() < LISTED_OBJECTS_MAX {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix.as_str());
            if let Some(token) = token.clone() {
                action.with_continuation_token(token);
            }
            let response = self.send(folder, action, None)?;
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(response.body()));
            let page = page.map_err(|_| self.malformed("listing"))?;
            for entry in page.contents {
                let key = entry.key.strip_prefix(&self.prefix);
                // Other tools create placeholders for folders.
                let Some(key) = key.filter(|key| check_key(key).is_ok()) else { continue };
                let (size, at) =
                    entry.size.zip(entry.last_modified).ok_or_else(|| self.malformed("listing"))?;
                let modified_ms = u64::try_from(at.as_millisecond()).unwrap_or(0);
                objects.push(ObjectInfo { key: key.to_owned(), size, modified_ms });
            }
            match page.next_continuation_token {
                None => return Ok(objects),
                next if next == token => break,
                next => token = next,
            }
        }
        Err(self.malformed("listing, which does not end"))
    }

    fn delete(&self, key: &str) -> Result<(), StoreError> {
        // In a versioned bucket, a plain DELETE only hides an object, even a locked one. Deleting
        // the newest version frees its space and exposes the previous one.
        let (path, mut deleted) = (self.path(key)?, None);
        while let Some(head) = self.head(key)? {
            if is_protected(&head) {
                return Err(StoreError::Locked(key.to_owned()));
            }
            let mut action = self.bucket.delete_object(Some(&self.credentials), &path);
            let Some(version) = header::<String>(&head, "x-amz-version-id") else {
                return self.send(key, action, None).map(drop);
            };
            if deleted.replace(version.clone()).as_ref() == Some(&version) {
                return Err(self.malformed("object version, which it had deleted"));
            }
            action.query_mut().insert("versionId", version);
            self.send(key, action, None)?;
        }
        Ok(())
    }

    fn is_locked(&self, key: &str) -> Result<bool, StoreError> {
        Ok(self.head(key)?.is_some_and(|head| is_protected(&head)))
    }

    fn retain(&self, key: &str) -> Result<(), StoreError> {
        const DAY_S: i64 = 24 * 3600;
        if self.lock_days == 0 {
            return Ok(());
        }
        // Rounding up to midnight UTC gives concurrent backups the same date.
        let days = Timestamp::now().as_second() / DAY_S + 1 + i64::from(self.lock_days);
        let until = Timestamp::from_second(days * DAY_S)
            .map_err(|_| StoreError::Other("the Object Lock period is too long".to_owned()))?;
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>COMPLIANCE</Mode>\
             <RetainUntilDate>{until}</RetainUntilDate></Retention>"
        );
        let path = self.path(key)?;
        let mut action = self.bucket.put_object(Some(&self.credentials), &path);
        action.query_mut().insert("retention", "");
        match self.send(key, action, Some(body.as_bytes())) {
            // The server refuses to shorten a lock.
            Err(error @ (StoreError::Denied(_) | StoreError::Other(_))) => match self.head(key)? {
                Some(head) if is_locked_at(&head, until) => Ok(()),
                Some(_) => Err(StoreError::Other(format!("cannot apply Object Lock: {error}"))),
                None => Err(StoreError::NotFound(key.to_owned())),
            },
            response => response.map(drop),
        }
    }
}

fn header<T: std::str::FromStr>(response: &S3Response, name: &str) -> Option<T> {
    response.headers().get(name)?.to_str().ok()?.parse().ok()
}

fn is_protected(head: &S3Response) -> bool {
    let is_held = head.headers().get("x-amz-object-lock-legal-hold").is_some_and(|it| it == "ON");
    is_held || is_locked_at(head, Timestamp::now())
}

fn is_locked_at(head: &S3Response, at: Timestamp) -> bool {
    header(head, "x-amz-object-lock-retain-until-date").is_some_and(|until: Timestamp| until >= at)
}

/// Splits a URL into the bucket and the prefix of all keys.
fn parse_url(url: &str, region: String) -> Option<(Bucket, String)> {
    let mut url = url::Url::parse(url).ok().filter(|_| !url.contains(['@', '?', '#']))?;
    let path = url.path().trim_matches('/').to_owned();
    check_key(&path).ok()?;
    let path = path + "/";
    let (name, prefix) = path.split_once('/')?;
    url.set_path("/");
    Some((Bucket::new(url, UrlStyle::Path, name.to_owned(), region).ok()?, prefix.to_owned()))
}

fn parse_certificates(pem: &str) -> Result<Vec<Certificate<'static>>, StoreError> {
    let items = ureq::tls::parse_pem(pem.as_bytes()).map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    let certificates = items.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty());
    certificates.ok_or_else(|| StoreError::Other("the CA must consist of PEM certificates".into()))
}
