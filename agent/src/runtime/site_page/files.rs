//! The files of the site page.
//!
//! Release builds embed `dashboard/site/dist`. Debug builds read it from the source tree at run
//! time.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;

#[derive(rust_embed::RustEmbed)]
#[folder = "../dashboard/site/dist"]
#[allow_missing = true]
struct PageFiles;

const NOT_BUILT: &str =
    "This agent was built without the site page. Run `make dashboard`, then build it again.\n";

/// Handles a request that matches no API route.
pub(super) async fn serve(uri: Uri) -> Response {
    let path = uri.path().trim_start_matches('/');
    let name = if path.is_empty() { "index.html" } else { path };
    let is_inside = name.split(['/', '\\']).all(|part| !part.is_empty() && !part.starts_with('.'));
    let Some(file) = is_inside.then_some(name).and_then(PageFiles::get) else {
        let text = if path.is_empty() { NOT_BUILT } else { "Not found\n" };
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    let media_type = [(header::CONTENT_TYPE, file.metadata.mimetype().to_owned())];
    (media_type, Bytes::from_owner(file.data)).into_response()
}
