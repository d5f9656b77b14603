//! Serves the web page, which is embedded in the binary: the files in `www/` and the wasm module for browsers.

use std::{
    hash::{DefaultHasher, Hasher},
    sync::LazyLock,
};

use axum::{
    body::HttpBody,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};

use super::call::Call;

/// Allows scripts, workers, styles, images and requests only from this origin. Forbids inline code and embedding in
/// frames. `wasm-unsafe-eval` allows the page to compile the wasm module, and nothing more.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; \
     style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'";

/// Embeds a file, to be served at its path in `www/`.
macro_rules! embed {
    ($path:literal) => {
        File::new(
            concat!("/", $path),
            include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../www/", $path)),
        )
    };
}

/// Returns each embedded file with its URL path, except for `/`. Files in `page/` are also listed without that prefix.
pub(super) fn files() -> impl Iterator<Item = (&'static str, &'static File)> {
    FILES.iter().flat_map(|file| {
        let paths = file
            .path
            .strip_prefix("/page")
            .into_iter()
            .chain([file.path]);
        paths.map(move |path| (path, file))
    })
}

/// Returns whether a browser is requesting the web page at `/`. This needs no token, because the page prompts for one.
pub(super) fn is_wanted(call: &Call) -> bool {
    call.head.method.is_safe()
        && call.head.uri.query().is_none_or(str::is_empty)
        && call.body.is_end_stream()
        && call.accepts("text/html")
}

/// Returns `index.html`, which shares the path `/` with the REST API.
pub(super) fn index() -> Response {
    static INDEX: LazyLock<File> =
        LazyLock::new(|| File::new("/", include_bytes!("../../../../www/page/index.html")));
    // The same path returns JSON to clients that do not accept HTML.
    ([(header::VARY, "accept")], INDEX.answer(&HeaderMap::new())).into_response()
}

static FILES: LazyLock<Vec<File>> = LazyLock::new(|| {
    let mut all = vec![
        // The package's build writes these two files to `dist/`.
        File::new("/dist/proglog.js", proglog_modules::browser_js().as_bytes()),
        File::new("/dist/proglog_bg.wasm", proglog_modules::browser_wasm()),
    ];
    all.push(embed!("frame.js"));
    // `build.rs` lists the files of `page/` and `src/`.
    all.extend(include!(concat!(env!("OUT_DIR"), "/page.rs")));
    all
});

/// An embedded file of the page.
pub(super) struct File {
    path: &'static str,
    bytes: &'static [u8],
    /// Identifies the content, so that a browser that has it cached does not download it again.
    etag: String,
}

impl File {
    fn new(path: &'static str, bytes: &'static [u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        let etag = format!("\"{:016x}\"", hasher.finish());
        Self { path, bytes, etag }
    }

    /// Returns the file, or "304 Not Modified" if the request shows that the browser has it.
    pub(super) fn answer(&self, request: &HeaderMap) -> Response {
        let headers = [
            // Make browsers revalidate their cached copy each time: another version of the server may now run at this
            // address.
            (header::CACHE_CONTROL, "no-cache"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::ETAG, &self.etag),
        ];
        if super::conditions::is_known(request, &self.etag) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
        let content_type = match self.path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("wasm") => "application/wasm",
            _ => "text/html; charset=utf-8",
        };
        (headers, [(header::CONTENT_TYPE, content_type)], self.bytes).into_response()
    }
}
