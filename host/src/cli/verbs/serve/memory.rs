//! The value of `--memory-max`.

use std::{fs, path::Path};

use crate::cli::options::parse_bytes;

const BYTES_MIN: u64 = 16 << 20;
const BYTES_DEFAULT: u64 = 1 << 30;

pub(super) fn parse_memory(text: &str) -> Result<u64, String> {
    let bytes = Some(parse_bytes(text)?).filter(|&bytes| bytes >= BYTES_MIN);
    bytes.ok_or_else(|| "give 16M or more".to_owned())
}

/// Leaves half of a container's memory to the program itself, the streams at rest and the page cache.
pub(super) fn default_memory() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = group_limit(&groups, Path::new("/sys/fs/cgroup"));
    let limit = limit
        .unwrap_or(u64::MAX)
        .min(proglog::embed::system::address_bytes() / 4);
    (limit / 2).clamp(BYTES_MIN, BYTES_DEFAULT)
}

/// Returns the lowest memory limit of the control groups in `groups` and of their parents, for both versions of cgroups.
/// In a container, only the upper levels of a path may exist below `root`.
fn group_limit(groups: &str, root: &Path) -> Option<u64> {
    let limits = groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (hierarchy, file) = match fields.next()? {
            "" => ("", "memory.max"),
            controllers if controllers.split(',').any(|it| it == "memory") => {
                ("memory", "memory.limit_in_bytes")
            }
            _ => return None,
        };
        let levels = Path::new(fields.next()?.trim_start_matches('/')).ancestors();
        let limit = |level| {
            fs::read_to_string(root.join(hierarchy).join(level).join(file))
                .ok()?
                .trim()
                .parse()
                .ok()
        };
        levels.filter_map(limit).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("pod/app/memory.max", "max\n"),
            ("pod/memory.max", "268435456\n"),
            ("free/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "134217728\n"),
        ] {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }
        let limit = |groups| group_limit(groups, root.path());
        assert_eq!(limit("0::/pod/app\n"), Some(256 << 20));
        assert_eq!(limit("0::/free\n"), None);
        assert_eq!(
            limit("5:cpu:/pod\n4:memory:/docker/12ab\n"),
            Some(128 << 20)
        );
        assert_eq!(limit(""), None);
    }
}
