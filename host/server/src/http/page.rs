//! Serves the web page, which is embedded in the binary: the files in `www/` and the wasm module for browsers.

use std::{
    hash::{DefaultHasher, Hasher},
    sync::{Arc, LazyLock, OnceLock},
};

use axum::{
    body::{Bytes, HttpBody},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use flate2::Compression;

use super::{
    call::Call,
    compress::Coding,
    headers::{add_vary, set},
};
use crate::limits::blocking;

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

/// Answers with `index.html`, which shares the path `/` with the REST API.
pub(super) async fn index(call: Call) -> Response {
    let mut response = call.server.index.answer(&call.head.headers).await;
    // The same path returns JSON to clients that do not accept HTML.
    add_vary(response.headers_mut(), header::ACCEPT.into());
    response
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
    bytes: Bytes,
    /// Identifies the content, so that a browser that has it cached does not download it again.
    hash: u64,
    gzip: Compressed,
    zstd: Compressed,
}

/// Set by the first request for a coding. Holds `None` if the file does not shrink.
type Compressed = Arc<OnceLock<Option<Bytes>>>;

impl File {
    fn new(path: &'static str, bytes: &'static [u8]) -> Self {
        Self::of(path, Bytes::from_static(bytes))
    }

    /// Returns `index.html` with the name of the server's engine, which is empty if it is unknown.
    pub(super) fn index(engine: &str) -> Self {
        let html = include_str!("../../../../www/page/index.html");
        let named = format!("data-engine=\"{engine}\"");
        Self::of("/", html.replacen("data-engine=\"\"", &named, 1).into())
    }

    fn of(path: &'static str, bytes: Bytes) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(&bytes);
        Self {
            path,
            bytes,
            hash: hasher.finish(),
            gzip: Arc::default(),
            zstd: Arc::default(),
        }
    }

    async fn compressed(&self, coding: Coding) -> Option<Bytes> {
        let cell = match coding {
            Coding::Gzip => &self.gzip,
            Coding::Zstd => &self.zstd,
        };
        if let Some(bytes) = cell.get() {
            return bytes.clone();
        }
        let (cell, plain) = (Arc::clone(cell), self.bytes.clone());
        let encode = move || {
            coding
                .encode(&plain, Compression::default())
                .map(Bytes::from)
        };
        blocking::spawn(move || cell.get_or_init(encode).clone())
            .await
            .ok()?
    }

    /// Returns the file, compressed if the browser accepts that, or "304 Not Modified" if the browser has it.
    pub(super) async fn answer(&self, request: &HeaderMap) -> Response {
        let (mut negotiated, mut body) = (HeaderMap::new(), self.bytes.clone());
        let mut etag = format!("\"{:016x}\"", self.hash);
        if let Some(coding) = Coding::choose(request, &body, &mut negotiated)
            && let Some(compressed) = self.compressed(coding).await
        {
            body = compressed;
            etag = format!("\"{:016x}-{}\"", self.hash, coding.name());
            set(&mut negotiated, header::CONTENT_ENCODING, coding.name());
        }
        let headers = [
            // Make browsers revalidate their cached copy each time: another version of the server may now run at this
            // address.
            (header::CACHE_CONTROL, "no-cache"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::ETAG, &etag),
        ];
        if super::conditions::is_known(request, &etag) {
            negotiated.remove(header::CONTENT_ENCODING);
            return (StatusCode::NOT_MODIFIED, negotiated, headers).into_response();
        }
        let content_type = match self.path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("wasm") => "application/wasm",
            _ => "text/html; charset=utf-8",
        };
        set(&mut negotiated, header::CONTENT_TYPE, content_type);
        (negotiated, headers, body).into_response()
    }
}
