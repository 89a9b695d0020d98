//! Serves the web dashboard on all paths outside the API.
//!
//! Release builds embed `dashboard/dist`. Debug builds read it from the source tree at run time.

use std::collections::BTreeMap;

use axum::http::request::Parts;
use axum::http::{Method, header};
use axum::response::{Html, IntoResponse as _, Response};
use bytes::Bytes;
use flate2::Compression;
use novacron_api::ProblemCode;
use novacron_protocol::Digest;
use parking_lot::Mutex;

use super::http::ApiError;
use super::http::cache::{CachePolicy, ClientCache, gzip};

#[derive(rust_embed::RustEmbed)]
#[folder = "../dashboard/dist"]
#[allow_missing = true]
struct DashboardFiles;

/// Files in gzip format by content hash, so that anonymous requests cost little CPU time.
static COMPRESSED: Mutex<BTreeMap<[u8; 32], Bytes>> = Mutex::new(BTreeMap::new());

/// The VNC console needs `data:` images. HSTS is left out, because it would apply to every port of
/// the host name.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; \
         font-src 'self'; connect-src 'self'; worker-src 'self'; base-uri 'none'; \
         form-action 'self'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("permissions-policy", "camera=(), geolocation=(), microphone=()"),
    // With `no-referrer`, browsers may send `Origin: null`, which the API refuses.
    ("referrer-policy", "same-origin"),
];

const NOT_BUILT: &str = "<!doctype html><html lang=\"en\"><title>NovaCron</title>\
    <h1>This member was built without the dashboard</h1>\
    <p>Run <code>make dashboard</code> in the source tree, then build the member again. \
    The API and the CLI work without the dashboard.</p></html>";

/// Handles a request that matches no API route.
pub(crate) async fn serve(request: Parts) -> Result<Response, ApiError> {
    let path = request.uri.path().trim_start_matches('/');
    let folder = path.split('/').next().unwrap_or_default();
    if matches!(folder, "api" | "health" | "healthz" | "metrics")
        || !matches!(request.method, Method::GET | Method::HEAD)
    {
        return Err(ApiError::new(ProblemCode::NoSuchRoute, "the API has no such path")
            .hint("GET /api/v1/openapi.json lists all paths"));
    }
    let file = Some(path).filter(|it| is_inside_folder(it)).and_then(DashboardFiles::get);
    let (file, policy) = if folder == "assets" {
        let missing = || ApiError::new(ProblemCode::NotFound, "the dashboard has no such file");
        // The names of these files contain a hash of their content.
        (file.ok_or_else(missing)?, "public, max-age=31536000, immutable")
    } else if let Some(file) = file.or_else(|| DashboardFiles::get("index.html")) {
        (file, "no-cache")
    } else {
        return Ok((SECURITY_HEADERS, Html(NOT_BUILT)).into_response());
    };
    let media_type = [(header::CONTENT_TYPE, file.metadata.mimetype().to_owned())];
    let mut response = (SECURITY_HEADERS, media_type, ()).into_response();
    response.extensions_mut().insert(CachePolicy(policy));
    let (hash, content) = (file.metadata.sha256_hash(), Bytes::from_owner(file.data));
    ClientCache::of(&request.headers).fill(&mut response, content, Digest(hash), |content| {
        let mut compressed = COMPRESSED.lock();
        compressed.entry(hash).or_insert_with(|| gzip(content, Compression::default())).clone()
    });
    Ok(response)
}

/// Whether `path` is relative and names no parent directory or hidden file.
fn is_inside_folder(path: &str) -> bool {
    path.split(['/', '\\']).all(|name| !name.is_empty() && !name.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_leave_the_folder() {
        assert!(is_inside_folder("assets/index-1a2b.js"));
        for path in ["", "../package.json", "assets/../../a", "assets\\..\\a", "\\etc", ".vite/a"] {
            assert!(!is_inside_folder(path), "{path}");
        }
    }
}
