//! Serves the web page, which is embedded in the binary: the files in `www/` and the wasm module for browsers.

use std::{
    hash::{DefaultHasher, Hasher},
    sync::LazyLock,
};

use axum::{
    Router,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};

/// Allows scripts, workers, styles, images and requests only from this origin. Forbids inline code and embedding in
/// frames. `wasm-unsafe-eval` allows the page to compile the wasm module, and nothing more.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; \
     style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'";

/// Embeds files from a directory of `www/`, each to be served at `$at` followed by its name.
macro_rules! files {
    ($directory:literal at $at:literal: $($name:literal),*) => {
        [$(File::new(concat!($at, $name), include_bytes!(concat!("../../../../www/", $directory, $name)))),*]
    };
}

/// Returns the routes of all files of the page except `/`.
pub(super) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, file| {
        let handler = get(async |request| file.answer(&request));
        // The page loads its scripts from `page/`, so that their `../` stays below a proxy's path prefix.
        match file.path.rfind('/') {
            Some(0) => router.route(&format!("/page{}", file.path), handler.clone()),
            _ => router,
        }
        .route(file.path, handler)
    })
}

/// Returns the page itself, for `/`. The REST API uses the same path.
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
    all.extend(files!("" at "/": "frame.js"));
    all.extend(files!("page/" at "/":
        "browser.js", "dom.js", "dump.js", "latency.js", "main.js", "panel.js", "picture.js", "power_cut_demo.js",
        "records.js", "server.js", "shipping.js", "storage.js", "streams.js", "text.js", "style.css", "icon.svg"
    ));
    all.extend(files!("src/" at "/src/":
        "answer.js", "appended.js", "base.js", "check.js", "error.js", "exported.js", "exports.js", "files.js",
        "index.js", "kept.js", "leader.js", "open_file.js", "open_log.js", "pushing.js", "queue.js", "remote.js",
        "report.js", "scope.js", "ship.js", "shipment.js", "sources.js", "spawn.js", "tabs.js", "tar.js", "waiting.js",
        "wasm.js", "worker.js"
    ));
    all
});

/// An embedded file of the page.
struct File {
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
    fn answer(&self, request: &HeaderMap) -> Response {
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
