//! Lists the files of the web page, which `src/http/page.rs` embeds.

use std::{env, fmt::Write as _, fs, io, path::Path};

fn main() -> io::Result<()> {
    let variable = |name| env::var_os(name).ok_or_else(|| io::Error::other(name));
    let www = Path::new(&variable("CARGO_MANIFEST_DIR")?).join("../../www");
    let mut table = String::from("[\n");
    for directory in ["page", "src"] {
        println!("cargo::rerun-if-changed=../../www/{directory}");
        list(&www, directory, &mut table)?;
    }
    table.push(']');
    fs::write(Path::new(&variable("OUT_DIR")?).join("page.rs"), table)
}

/// Adds the files that browsers load from a directory of `www/`, and from those below it.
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
        } else if [".js", ".css", ".svg"].iter().any(|it| name.ends_with(it)) {
            // Writing to a string does not fail.
            let _ = writeln!(table, "embed!({path:?}),");
        }
    }
    Ok(())
}
