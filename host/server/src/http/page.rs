//! Serves the page for browsers from inside the binary: the files of `www/` and the browser's wasm module.

use std::{
    hash::{DefaultHasher, Hasher},
    sync::LazyLock,
};

use axum::{
    Router,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};

const HTML: &str = "text/html; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SVG: &str = "image/svg+xml";
const WASM: &str = "application/wasm";

/// Allows scripts, workers, styles, images and requests of this server only, no inline code, and no embedding in
/// frames. `wasm-unsafe-eval` allows the page to compile the wasm module, and nothing more.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; \
     style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'";

/// Embeds a file from `www/` or one of its subdirectories, to be served at `/` followed by `$name`.
macro_rules! file {
    ($name:literal, $content_type:expr) => {
        file!("", $name, $content_type)
    };
    ($directory:literal, $name:literal, $content_type:expr) => {
        File::new(
            concat!("/", $name),
            $content_type,
            include_bytes!(concat!("../../../../www/", $directory, $name)),
        )
    };
}

/// Returns the routes of all files of the page except `/`.
pub(super) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, file| {
        router.route(
            file.path,
            get(async |request: HeaderMap| {
                let known = request
                    .get(header::IF_NONE_MATCH)
                    .and_then(|tags| tags.to_str().ok());
                if known.is_some_and(|tags| names(tags, &file.etag)) {
                    (StatusCode::NOT_MODIFIED, headers(file)).into_response()
                } else {
                    file.into_response()
                }
            }),
        )
    })
}

/// Returns the page itself, for `/`. The REST API uses the same path.
pub(super) fn index() -> Response {
    static INDEX: LazyLock<File> =
        LazyLock::new(|| File::new("/", HTML, include_bytes!("../../../../www/page/index.html")));
    let mut response = INDEX.into_response();
    // The same path returns JSON to clients that do not accept HTML.
    response
        .headers_mut()
        .insert(header::VARY, HeaderValue::from_static("accept"));
    response
}

static FILES: LazyLock<Vec<File>> = LazyLock::new(|| {
    vec![
        file!("page/", "browser.js", JAVASCRIPT),
        file!("page/", "dom.js", JAVASCRIPT),
        file!("page/", "dump.js", JAVASCRIPT),
        file!("page/", "latency.js", JAVASCRIPT),
        file!("page/", "main.js", JAVASCRIPT),
        file!("page/", "panel.js", JAVASCRIPT),
        file!("page/", "picture.js", JAVASCRIPT),
        file!("page/", "power_cut_demo.js", JAVASCRIPT),
        file!("page/", "records.js", JAVASCRIPT),
        file!("page/", "server.js", JAVASCRIPT),
        file!("page/", "shipping.js", JAVASCRIPT),
        file!("page/", "storage.js", JAVASCRIPT),
        file!("page/", "streams.js", JAVASCRIPT),
        file!("page/", "text.js", JAVASCRIPT),
        file!("page/", "style.css", CSS),
        file!("page/", "icon.svg", SVG),
        file!("frame.js", JAVASCRIPT),
        file!("src/appended.js", JAVASCRIPT),
        file!("src/base.js", JAVASCRIPT),
        file!("src/check.js", JAVASCRIPT),
        file!("src/error.js", JAVASCRIPT),
        file!("src/exported.js", JAVASCRIPT),
        file!("src/exports.js", JAVASCRIPT),
        file!("src/files.js", JAVASCRIPT),
        file!("src/index.js", JAVASCRIPT),
        file!("src/kept.js", JAVASCRIPT),
        file!("src/leader.js", JAVASCRIPT),
        file!("src/open_file.js", JAVASCRIPT),
        file!("src/open_log.js", JAVASCRIPT),
        file!("src/report.js", JAVASCRIPT),
        file!("src/scope.js", JAVASCRIPT),
        file!("src/ship.js", JAVASCRIPT),
        file!("src/shipment.js", JAVASCRIPT),
        file!("src/sources.js", JAVASCRIPT),
        file!("src/spawn.js", JAVASCRIPT),
        file!("src/tabs.js", JAVASCRIPT),
        file!("src/tar.js", JAVASCRIPT),
        file!("src/wasm.js", JAVASCRIPT),
        file!("src/worker.js", JAVASCRIPT),
        // The package's build writes these two files to `dist/`.
        File::new(
            "/dist/proglog.js",
            JAVASCRIPT,
            proglog_modules::browser_js().as_bytes(),
        ),
        File::new(
            "/dist/proglog_bg.wasm",
            WASM,
            proglog_modules::browser_wasm(),
        ),
    ]
});

/// An embedded file of the page.
struct File {
    path: &'static str,
    content_type: &'static str,
    bytes: &'static [u8],
    /// Identifies the content, so that a browser that has it cached does not download it again.
    etag: String,
}

impl File {
    fn new(path: &'static str, content_type: &'static str, bytes: &'static [u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        Self {
            path,
            content_type,
            bytes,
            etag: format!("\"{:016x}\"", hasher.finish()),
        }
    }
}

impl IntoResponse for &'static File {
    fn into_response(self) -> Response {
        let content_type = HeaderValue::from_static(self.content_type);
        (
            headers(self),
            [(header::CONTENT_TYPE, content_type)],
            self.bytes,
        )
            .into_response()
    }
}

/// Returns the headers of every answer for a file, including "304 Not Modified".
fn headers(file: &File) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut fixed = |name, value| headers.insert(name, HeaderValue::from_static(value));
    // Make browsers revalidate their cached copy each time: another version of the server may now run at this address.
    fixed(header::CACHE_CONTROL, "no-cache");
    fixed(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY);
    fixed(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    fixed(header::REFERRER_POLICY, "no-referrer");
    if let Ok(etag) = HeaderValue::from_str(&file.etag) {
        headers.insert(header::ETAG, etag);
    }
    headers
}

/// Returns whether an `If-None-Match` header contains this tag: alone, in a list, marked as weak, or as `*`.
fn names(tags: &str, etag: &str) -> bool {
    tags.split(',')
        .map(str::trim)
        .any(|tag| tag == "*" || tag.trim_start_matches("W/") == etag)
}
