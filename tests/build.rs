//! Copies the core's examples, once as they are and once with their import changed to the sandbox's, for
//! `tests/processes/examples.rs`.

use std::{env, fs, io, path::Path};

fn main() -> io::Result<()> {
    let out = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    println!("cargo::rerun-if-changed=../core/examples");
    for entry in fs::read_dir("../core/examples")? {
        let entry = entry?;
        // An included file cannot have a module's documentation.
        let code = fs::read_to_string(entry.path())?.replace("//!", "//");
        let imports = [
            ("native", "use proglog::"),
            ("sandboxed", "use proglog_sandbox::sandboxed::"),
        ];
        for (name, import) in imports {
            let directory = Path::new(&out).join(name);
            fs::create_dir_all(&directory)?;
            let code = code.replacen("use proglog::", import, 1);
            fs::write(directory.join(entry.file_name()), code)?;
        }
    }
    Ok(())
}
