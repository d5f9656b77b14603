//! Lists the files of the web page, which `src/http/page.rs` embeds, and bundles the scripts that it loads.

#[path = "build/bundle.rs"]
mod bundle;

use std::{env, fmt::Write as _, fs, io, path::Path};

use bundle::Bundle;

// These scripts are served with their imports in one file. All others are served as they are.
const MAIN: &str = "page/main.js";
const VIEWS: [&str; 3] = ["page/disk.js", "page/demo.js", "page/streams.js"];
const WORKERS: [&str; 2] = ["src/worker.js", "src/replica/worker.js"];

fn main() -> io::Result<()> {
    let variable = |name| env::var_os(name).ok_or_else(|| io::Error::other(name));
    let www = Path::new(&variable("CARGO_MANIFEST_DIR")?).join("../../www");
    let mut table = String::from("[\n");
    let main = Bundle::new(&www, MAIN, None).map_err(io::Error::other)?;
    for path in bundled() {
        let base = VIEWS.contains(&path).then_some(&main);
        let text = Bundle::new(&www, path, base)
            .map_err(io::Error::other)?
            .text;
        table += &format!("File::new(\"/{path}\", {text:?}.as_bytes()),\n");
    }
    println!("cargo::rerun-if-changed=../../www/frame.js");
    for directory in ["page", "src"] {
        println!("cargo::rerun-if-changed=../../www/{directory}");
        list(&www, directory, &mut table)?;
    }
    table.push(']');
    fs::write(Path::new(&variable("OUT_DIR")?).join("page.rs"), table)
}

fn bundled() -> impl Iterator<Item = &'static str> {
    [MAIN].into_iter().chain(VIEWS).chain(WORKERS)
}

/// Adds the other files that browsers load from a directory of `www/`, and from those below it.
fn list(www: &Path, directory: &str, table: &mut String) -> io::Result<()> {
    let mut entries = fs::read_dir(www.join(directory))?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{directory}/{name}");
        if name.starts_with('.') || path == "src/node" || name.ends_with("node.js") {
            continue;
        }
        if entry.file_type()?.is_dir() {
            list(www, &path, table)?;
        } else if [".js", ".css", ".svg"].iter().any(|it| name.ends_with(it))
            && bundled().all(|it| it != path)
        {
            // Writing to a string does not fail.
            let _ = writeln!(table, "embed!({path:?}),");
        }
    }
    Ok(())
}
