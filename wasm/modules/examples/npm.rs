//! Writes the modules of the npm package into a directory, with the JavaScript that loads the module for browsers:
//! `cargo run --package proglog-modules --example npm -- DIRECTORY`

use std::{env, fs, io, path::PathBuf};

fn main() -> io::Result<()> {
    let directory = env::args_os().nth(1).map(PathBuf::from);
    let directory = directory.ok_or_else(|| io::Error::other("name a directory to write to"))?;
    if proglog_modules::browser_wasm().is_empty() {
        return Err(io::Error::other(
            "the package needs both wasm modules; unset PROGLOG_MODULES",
        ));
    }
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("proglog.js"), proglog_modules::browser_js())?;
    fs::write(
        directory.join("proglog_bg.wasm"),
        proglog_modules::browser_wasm(),
    )?;
    // Node.js lists and deletes logs without a module, so it gets the names from the core's table here.
    let names = Vec::from_iter(proglog::embed::STATE_FILES.iter().map(|it| it.name));
    let table = format!("export const STATE_FILES = {names:?};\n");
    fs::write(directory.join("state_files.js"), table)?;
    // Node.js uses the module for WASI hosts, because it has access to files.
    fs::write(
        directory.join("proglog_wasi.wasm"),
        proglog_modules::guest_wasm(),
    )
}
