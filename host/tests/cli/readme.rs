//! Tests the manual (README.md and `docs/`): commands print the output shown, programs match working examples, and
//! links resolve.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use proglog_harness::{Running, Server, piped};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::tempdir;

use crate::program::{printed, serve};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// A page of the manual.
struct Page {
    /// The path from the repository's root.
    name: String,
    text: String,
}

/// A fenced code block. `line` is the number of its first line on the page.
struct Block {
    language: String,
    line: usize,
    text: String,
}

impl Page {
    fn read(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            text: read(name),
        }
    }

    fn blocks(&self) -> Vec<Block> {
        let mut blocks = Vec::new();
        let mut open: Option<Block> = None;
        for (number, line) in self.text.lines().enumerate() {
            match (line.strip_prefix("```"), &mut open) {
                (Some(language), None) => {
                    open = Some(Block {
                        language: language.to_owned(),
                        line: number + 2,
                        text: String::new(),
                    });
                }
                (Some(_), _) => blocks.extend(open.take()),
                (None, Some(block)) => {
                    block.text.push_str(line);
                    block.text.push('\n');
                }
                (None, None) => assert!(
                    !line.contains("```"),
                    "{}:{}: a block has to start at the beginning of the line",
                    self.name,
                    number + 1
                ),
            }
        }
        assert!(open.is_none(), "{}: the last block has no end", self.name);
        blocks
    }

    fn blocks_of(&self, language: &str) -> Vec<Block> {
        let mut blocks = self.blocks();
        blocks.retain(|block| block.language == language);
        blocks
    }

    /// Returns the text outside of blocks.
    fn prose(&self) -> impl Iterator<Item = &str> {
        self.text.split("```").step_by(2)
    }

    /// Returns the targets of all internal links.
    fn links(&self) -> impl Iterator<Item = &str> {
        self.prose()
            .flat_map(|text| text.split("](").skip(1))
            .filter_map(|rest| rest.split(')').next())
            .filter(|target| !target.starts_with("http"))
    }

    /// Returns the anchors that GitHub gives to the headings.
    fn anchors(&self) -> impl Iterator<Item = String> {
        let lines = self.prose().flat_map(str::lines);
        let headings =
            lines.filter_map(|line| Some(line.strip_prefix('#')?.trim_start_matches('#')));
        headings.map(|heading| {
            let heading = heading.trim().to_lowercase();
            let kept = heading
                .chars()
                .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            kept.map(|c| if c == ' ' { '-' } else { c })
                .collect::<String>()
        })
    }
}

/// Returns README.md, the README of the library and the pages in `docs/`.
fn pages() -> Vec<Page> {
    let mut docs = files_below("docs", &["md"]);
    docs.sort();
    let mut pages = vec![Page::read("README.md"), Page::read("core/README.md")];
    pages.extend(docs.iter().map(|name| Page::read(name)));
    pages
}

/// Returns the paths of the files with these extensions in a directory and its subdirectories.
fn files_below(directory: &str, extensions: &[&str]) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join(directory)).unwrap() {
        let path = entry.unwrap().path();
        let name = format!("{directory}/{}", path.file_name().unwrap().display());
        if path.is_dir() {
            names.extend(files_below(&name, extensions));
        } else if extensions
            .iter()
            .any(|it| path.extension() == Some(it.as_ref()))
        {
            names.push(name);
        }
    }
    names
}

fn read(name: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

#[test]
fn every_block_is_tried() {
    for page in pages() {
        for block in page.blocks() {
            let is_tried = match &*block.language {
                "text" | "sh" | "toml" | "rust" | "console" => true,
                // www/test/users.test.js runs this block.
                "nginx" if page.name == "docs/security/tokens.md" => true,
                // www/test/offline.test.js runs these blocks.
                "js" | "html" | "nginx" if page.name == "docs/apps/offline.md" => true,
                // www/test/chat.test.js runs the example that has these lines.
                "js" if page.name == "docs/apps/ai.md" => true,
                // www/test/changes.test.js runs this block.
                "js" if page.name == "docs/apps/changes.md" => true,
                // www/test/turns.test.js runs these blocks.
                "ts" if page.name == "docs/apps/ai.md" => true,
                // www/test/balanced.test.js runs this block.
                "haproxy" if page.name == "docs/operate/scaling.md" => true,
                // www/test/proxies.test.js runs these blocks.
                "nginx" | "haproxy" | "vcl" => page.name == "docs/operate/proxies.md",
                // www/test/offline.test.js and dist.test.js run these blocks.
                "js" if page.name == "docs/start/shared-list.md" => true,
                // www/test/tutorial.test.js runs these blocks in a browser.
                "js" => page.name == "README.md" || page.name == "docs/start/tutorial.md",
                _ => false,
            };
            assert!(
                is_tried,
                "{}:{}: no test runs {:?} blocks of this page",
                page.name, block.line, block.language
            );
        }
    }
}

#[test]
fn links_lead_to_files_and_headings() {
    let others = [
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "core/FORMAT.md",
    ]
    .map(Page::read);
    for page in pages().into_iter().chain(others) {
        let (directory, own_name) = page
            .name
            .rsplit_once('/')
            .unwrap_or((".", page.name.as_str()));
        for link in page.links() {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = if path.is_empty() { own_name } else { path };
            let path = format!("{directory}/{path}");
            let exists = Path::new(ROOT).join(&path).exists();
            assert!(exists, "{}: {link} leads to no file", page.name);
            let has_heading = anchor.is_empty() || Page::read(&path).anchors().any(|a| a == anchor);
            assert!(has_heading, "{}: {link} leads to no heading", page.name);
        }
    }
}

/// Error messages, help texts, comments and the files of an archive name pages by their paths.
#[test]
fn pages_that_the_code_names_exist() {
    let directories = [
        "core/src", "host", "wasm/src", "wasm/abi", "www/src", "www/page",
    ];
    let sources = directories.map(|it| files_below(it, &["rs", "js", "json", "html"]));
    let packaged = ["Dockerfile", "packaging/INSTALL.md", "packaging/alerts.yml"];
    let mut count = 0;
    for name in sources.iter().flatten().map(String::as_str).chain(packaged) {
        let text = read(name);
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c)) {
            let page = word.trim_end_matches('.').split_once("docs/");
            if let Some((_, page)) = page.filter(|(_, page)| page.ends_with(".md")) {
                let exists = |folder: &&str| Path::new(ROOT).join(folder).join(page).exists();
                let is_found = ["docs", "www/docs"].iter().any(exists);
                assert!(is_found, "{name}: there is no page {word}");
                count += 1;
            }
        }
    }
    assert!(count > 10, "only {count} mentions were found");
}

/// `sh` blocks install or build things, and are too slow to run. Checks only that their targets and packages exist.
#[test]
#[cfg_attr(
    not(feature = "external-tests"),
    ignore = "needs make: run `make test`"
)]
fn what_shell_commands_name_exists() {
    for page in pages() {
        for block in page.blocks_of("sh") {
            for line in block.text.lines() {
                let command = line.split('#').next().unwrap().trim();
                let exists = command.is_empty() || names_what_exists(command);
                assert!(exists, "{}:{}: {command}", page.name, block.line);
            }
        }
    }
}

fn names_what_exists(command: &str) -> bool {
    let words: Vec<&str> = command.split_whitespace().collect();
    match words.as_slice() {
        ["make", ..] => {
            // `make` fails if a target does not exist.
            let dry = format!("{command} --dry-run");
            printed(shell(&dry, Path::new(ROOT)), b"");
            true
        }
        ["cargo", .., package] => directory_of(package).is_some(),
        ["rustup", "target", "add", targets @ ..] => {
            let toolchain = read("rust-toolchain.toml");
            targets.iter().all(|target| toolchain.contains(target))
        }
        ["cd", directory] => Path::new(ROOT).join(directory).is_dir(),
        ["npm", "run", script] => {
            let package: Value = serde_json::from_str(&read("www/package.json")).unwrap();
            package["scripts"][script].is_string()
        }
        _ => false,
    }
}

/// Inline commands have placeholders and cannot be run. Checks only that their subcommands and options exist.
#[test]
fn commands_in_the_text_exist() {
    for page in pages() {
        let spans = page
            .prose()
            .flat_map(|text| text.split('`').skip(1).step_by(2));
        for arguments in spans.filter_map(|code| code.strip_prefix("proglog ")) {
            let words = arguments.split_whitespace().take_while(|word| *word != "|");
            let words: Vec<&str> = words.collect();
            let mut help = Command::new(env!("CARGO_BIN_EXE_proglog"));
            let output = help.args(["help", words[0]]).output().unwrap();
            assert!(output.status.success(), "{}: {arguments}", page.name);
            let help = String::from_utf8(output.stdout).unwrap();
            for option in words.iter().filter(|word| word.starts_with("--")) {
                assert!(help.contains(option), "{}: {arguments}", page.name);
            }
        }
    }
}

#[test]
fn the_packages_are_where_the_pages_say() {
    for page in pages() {
        for block in page.blocks_of("toml") {
            for line in block.text.lines().filter(|line| line.contains('{')) {
                let (name, source) = line.split_once('=').unwrap();
                let directory = directory_of(name.trim()).expect("a package of this repository");
                let path = format!("path = \"../proglog/{directory}\"");
                let is_right = source.contains("git = \"REPOSITORY\"") || source.contains(&path);
                assert!(is_right, "{}:{}: {line}", page.name, block.line);
            }
        }
    }
}

/// Returns the directory of a package that others can depend on or install.
fn directory_of(package: &str) -> Option<&'static str> {
    let name = format!("name = \"{package}\"\n");
    let mut directories = ["core", "host", "host/engine", "host/sandbox"].into_iter();
    directories.find(|directory| read(&format!("{directory}/Cargo.toml")).contains(&name))
}

/// Each program on a page is one of the examples, and runs without an error.
#[test]
fn the_programs_run() {
    let examples: Vec<PathBuf> = ["core/examples", "host/examples"]
        .iter()
        .flat_map(|directory| fs::read_dir(Path::new(ROOT).join(directory)).unwrap())
        .map(|entry| entry.unwrap().path())
        .collect();
    let mut done = BTreeSet::new();
    // That page's program is for WASI, and `www/test/own_wasm.test.js` runs it.
    for page in pages()
        .into_iter()
        .filter(|it| it.name != "docs/embed/guest.md")
    {
        for block in page.blocks_of("rust") {
            let code = code_of(&block.text);
            let example = examples
                .iter()
                .find(|example| code_of(&fs::read_to_string(example).unwrap()) == code);
            let Some(example) = example else {
                panic!(
                    "{}:{}: no example has the same code as this program",
                    page.name, block.line
                );
            };
            let name = example.file_stem().unwrap().to_str().unwrap();
            if done.insert(name) {
                let directory = tempdir().unwrap();
                let mut run = example_program(name);
                run.current_dir(&directory);
                printed(run, b"");
            }
        }
    }
    assert!(!done.is_empty());
}

/// Returns the lines of a program without its comments, which may differ between a page and an example.
fn code_of(program: &str) -> Vec<String> {
    let without_comment = |line: &str| match line.trim_start().starts_with("//") {
        true => String::new(),
        false => line.split(" // ").next().unwrap().trim_end().to_owned(),
    };
    let lines = program.lines().map(without_comment);
    lines.filter(|line| !line.is_empty()).collect()
}

/// Returns a command that runs the example `name`. Cargo normally builds examples along with the tests.
/// Builds the example if it is missing.
fn example_program(name: &str) -> Command {
    let mut path = proglog_harness::profile_directory();
    path.extend(["examples", name]);
    if !path.exists() {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let built = Command::new(cargo)
            .args(["build", "--quiet", "--example", name])
            // Select what this test was built with, so that no dependency is compiled again.
            .args(cfg!(feature = "nats").then_some("--workspace"))
            .args(cfg!(feature = "nats").then_some("--features=external-tests"))
            .current_dir(ROOT)
            .status()
            .unwrap();
        assert!(built.success());
    }
    piped(path)
}

/// Runs the commands of a page one after the other in one directory, as a reader of the page would. Each has to print
/// the lines that follow it on the page.
#[test]
#[cfg_attr(
    not(feature = "external-tests"),
    ignore = "needs curl: run `make test`"
)]
fn the_commands_print_what_the_pages_say() {
    for page in pages() {
        let directory = tempdir().unwrap();
        let needs_server = page.text.contains("$ curl ");
        let server =
            needs_server.then(|| Server::start(serve("wasm", &directory.path().join("data"), &[])));
        for block in page.blocks_of("console") {
            let mut lines = block.text.lines().enumerate().peekable();
            while let Some((number, line)) = lines.next() {
                let command = line
                    .strip_prefix("$ ")
                    .expect("a command, or what one printed");
                let mut expected = String::new();
                while let Some((_, line)) = lines.next_if(|(_, line)| !line.starts_with("$ ")) {
                    expected.push_str(line);
                    expected.push('\n');
                }
                let command = with_addresses(command, server.as_ref());
                let found = if goes_on(&command) {
                    stopped(shell(&command, directory.path()))
                } else {
                    let shell = shell(&command, directory.path());
                    String::from_utf8(printed(shell, b"")).unwrap()
                };
                // The page may omit the output of a command that runs until it is stopped.
                if goes_on(&command) && expected.is_empty() {
                    continue;
                }
                assert_eq!(
                    without_times(&found).trim_end(),
                    without_times(&expected).trim_end(),
                    "{}:{}: {command}",
                    page.name,
                    block.line + number
                );
            }
        }
    }
}

/// Whether a command runs until it is stopped.
fn goes_on(command: &str) -> bool {
    command.contains(" serve ") || command.contains(" --follow")
}

/// Starts a command, stops it after its first line as Ctrl-C does, and returns what it printed.
fn stopped(command: Command) -> String {
    let mut running = Running::start(command);
    let first = running.line();
    running.signal(Signal::INT);
    let (code, out, err) = running.end();
    assert_eq!(code, Some(0), "{err}");
    first + out.as_str()
}

/// Returns a shell that runs `command` in `directory`, with `proglog` on its `PATH`.
fn shell(command: &str, directory: &Path) -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_proglog"));
    let path = env::join_paths(
        [program.parent().unwrap().to_owned()]
            .into_iter()
            .chain(env::split_paths(&env::var_os("PATH").unwrap())),
    );
    let mut shell = piped("bash");
    // Use `exec`, so that signals reach the program instead of the shell.
    let command = match goes_on(command) {
        true => format!("exec {command}"),
        false => command.to_owned(),
    };
    shell
        .args(["-euo", "pipefail", "-c", &command])
        .env("PATH", path.unwrap())
        .current_dir(directory);
    shell
}

/// Rewrites the addresses in `command`: clients connect to `server`, and new servers listen on a free port.
fn with_addresses(command: &str, server: Option<&Server>) -> String {
    let command = command.replace("127.0.0.1:8082", "127.0.0.1:0");
    match server {
        Some(server) => command
            .replace("curl ", "curl -q -sS ")
            .replace("localhost:8080", server.address()),
        None => command,
    }
}

/// Replaces each timestamp with `TIME`.
fn without_times(text: &str) -> String {
    let mut rest = text;
    let mut result = String::new();
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let end = rest[start..]
            .find(|c: char| !(c.is_ascii_digit() || "-:TZ.".contains(c)))
            .map_or(rest.len(), |length| start + length);
        let word = &rest[start..end];
        // A time is written like 2026-11-22T12:45:58.520Z, or in milliseconds since 1970.
        let is_time = word.len() == 24 && word.ends_with('Z')
            || word.len() == 13 && word.bytes().all(|byte| byte.is_ascii_digit());
        result.push_str(&rest[..start]);
        result.push_str(if is_time { "TIME" } else { word });
        rest = &rest[end..];
    }
    result + rest
}
