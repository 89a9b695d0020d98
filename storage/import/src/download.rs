//! Resumable HTTP downloads, using range requests (RFC 9110, section 14).

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_protocol::{ByteCount, Digest};
use percent_encoding::percent_decode_str;
use ureq::Agent;

use crate::checksum::Checksum;
use crate::error::{ImportError, ImportResult, invalid, reading, writing};
use crate::workspace::{FILE_MAX, Workspace};

/// Timeout for connecting and for each read.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a local file with the content of `source`, which is a path or an HTTP(S) URL.
///
/// `checksum` is a digest such as `sha256:HEX`, or the URL of a list that names the file.
///
/// # Errors
/// If the download fails or the checksum differs. After a network error, the next call with the
/// same URL and cache directory resumes the download.
pub fn fetch(
    workspace: &Workspace<'_>,
    source: &str,
    checksum: Option<&str>,
) -> ImportResult<PathBuf> {
    if source.contains("://") && !is_url(source) {
        return Err(failed(source, "only http:// and https:// URLs are supported"));
    }
    let checksum = checksum.map(|text| expected_checksum(source, text)).transpose()?;
    let path = if is_url(source) { download(workspace, source)? } else { source.into() };
    if let Some(checksum) = checksum {
        checksum.verify(workspace, &path)?;
    }
    Ok(path)
}

/// Downloads `url` without a temporary file, and passes each piece to `consume`, which returns
/// whether to continue. `checksum` is as for [`fetch`].
///
/// # Errors
/// If the download fails or is cancelled, or the checksum differs. Discard the pieces then.
pub fn stream(
    url: &str,
    checksum: Option<&str>,
    mut consume: impl FnMut(&[u8]) -> bool,
) -> ImportResult {
    let checksum = checksum.map(|text| expected_checksum(url, text)).transpose()?;
    let mut check = checksum.map(|checksum| (checksum.hasher(), checksum));
    let response = agent(url).get(url).call().map_err(|error| failed(url, error))?;
    let mut body = response.into_body().into_reader();
    let mut buffer = vec![0; 1 << 20];
    while let len @ 1.. = body.read(&mut buffer).map_err(|error| failed(url, error))? {
        if let Some((hasher, _)) = &mut check {
            hasher.update(&buffer[..len]);
        }
        if !consume(&buffer[..len]) {
            return Err(failed(url, "the download was cancelled"));
        }
    }
    check.map_or(Ok(()), |(hasher, checksum)| checksum.compare(hasher, &name_of(url)))
}

/// Whether `text` starts like an HTTP or HTTPS URL.
pub fn is_url(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

/// Removes the query, which may hold an access token.
fn without_query(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or(url)
}

fn name_of(url: &str) -> PathBuf {
    let path = percent_decode_str(without_query(url)).decode_utf8_lossy();
    Path::new(&*path).file_name().map_or_else(|| "download".into(), PathBuf::from)
}

fn failed(url: &str, reason: impl Display) -> ImportError {
    ImportError::Download { url: without_query(url).to_owned(), reason: reason.to_string() }
}

fn expected_checksum(source: &str, text: &str) -> ImportResult<Checksum> {
    if !is_url(text) {
        return Checksum::parse(text).ok_or_else(|| ImportError::ChecksumSyntax(text.to_owned()));
    }
    let list = agent(text).get(text).call().and_then(|mut it| it.body_mut().read_to_string());
    let list = list.map_err(|error| failed(text, error))?;
    let name = name_of(source);
    let listed = list.lines().filter_map(Checksum::parse_line).find(|it| Path::new(it.0) == name);
    let checksum = listed.map(|it| it.1).or_else(|| Checksum::parse(&list));
    checksum.ok_or_else(|| invalid(&name, format!("is not listed in {}", without_query(text))))
}

/// Builds a client that trusts the system's CAs and never follows a redirect from HTTPS to HTTP.
fn agent(url: &str) -> Agent {
    novacron_http::config(&novacron_http::system_roots())
        .http_status_as_error(true)
        .max_redirects(10)
        .https_only(url.starts_with("https://"))
        .timeout_connect(Some(IO_TIMEOUT))
        .timeout_per_read(Some(IO_TIMEOUT))
        .build()
        .new_agent()
}

fn download(workspace: &Workspace<'_>, url: &str) -> ImportResult<PathBuf> {
    let target = workspace.new_dir()?.join(name_of(url));
    let path = workspace.cache.join(format!("{}.part", Digest::of(url.as_bytes())));
    let file = File::options().create(true).append(true).mode(0o600).open(&path);
    let file = file.map_err(writing(&path))?;
    file.try_lock().map_err(|_| failed(url, "another import is downloading it"))?;
    let partial = PartialDownload { file, validator: path.with_extension("validator"), path };
    let result = partial
        .complete(workspace, url)
        .and_then(|()| fs::rename(&partial.path, &target).map_err(writing(&target)));
    if !matches!(result, Err(ImportError::Download { .. })) || partial.size()? == 0 {
        let _ = fs::remove_file(&partial.validator);
        let _ = fs::remove_file(&partial.path);
    }
    // Closing the file would keep the lock while a newly forked process shares the descriptor.
    let _ = partial.file.unlock();
    result.map(|()| target)
}

/// The bytes of a URL that have been received so far.
struct PartialDownload {
    file: File,
    path: PathBuf,
    /// File with the `ETag` or `Last-Modified` value of the version that the bytes belong to.
    validator: PathBuf,
}

impl PartialDownload {
    fn size(&self) -> ImportResult<u64> {
        Ok(self.file.metadata().map_err(reading(&self.path))?.len())
    }

    fn clear(&self) -> ImportResult {
        self.file.set_len(0).map_err(writing(&self.path))
    }

    fn complete(&self, workspace: &Workspace<'_>, url: &str) -> ImportResult {
        let (name, mut received) = (name_of(url), self.size()?);
        let validator = fs::read_to_string(&self.validator).unwrap_or_default();
        let mut request = agent(url).get(url);
        if received > 0 && !validator.is_empty() {
            request =
                request.header("Range", format!("bytes={received}-")).header("If-Range", validator);
        }
        let response = match request.call() {
            Err(ureq::Error::StatusCode(416)) if received > 0 => {
                self.clear()?;
                return self.complete(workspace, url);
            }
            response => response.map_err(|error| failed(url, error))?,
        };
        let header = |name: &str| response.headers().get(name).and_then(|it| it.to_str().ok());
        let total = if response.status() == 206 {
            let range =
                header("content-range").filter(|it| it.starts_with(&format!("bytes {received}-")));
            let range =
                range.ok_or_else(|| invalid(&name, "was served with a wrong byte range"))?;
            range.rsplit('/').next()
        } else {
            self.clear()?;
            received = 0;
            let strong_etag = header("etag").filter(|etag| !etag.starts_with("W/"));
            let validator = strong_etag.or_else(|| header("last-modified")).unwrap_or_default();
            fs::write(&self.validator, validator).map_err(writing(&self.validator))?;
            header("content-length")
        };
        let total = total.and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let of_total = if total > 0 { format!(" of {}", ByteCount(total)) } else { String::new() };
        let mut body = response.into_body().into_reader();
        let mut buffer = vec![0; 1 << 20];
        while total.max(received) <= FILE_MAX.0 {
            let len = match body.read(&mut buffer).map_err(|error| failed(url, error))? {
                0 if received < total => return Err(failed(url, "the response ended early")),
                0 => return Ok(()),
                len => len,
            };
            (&self.file).write_all(&buffer[..len]).map_err(writing(&self.path))?;
            received += len as u64;
            workspace.report("downloading", &name, format!("{}{of_total}", ByteCount(received)));
        }
        Err(invalid(&name, format!("is larger than the limit of {FILE_MAX}")))
    }
}
