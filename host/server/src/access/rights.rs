//! Rights, and the patterns that name their logs.

use serde::{Deserialize, Serialize};

/// A permission to use a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Right {
    Read,
    Append,
    Create,
    /// Allows storing and withdrawing summaries. Storing one can remove the records that it covers.
    Summarize,
    /// Includes the other rights, and allows deletion.
    Admin,
}

/// A log of the server.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LogName<'a> {
    /// The log at `/`.
    Root,
    Stream(&'a str),
}

/// For each right, the logs that it applies to.
///
/// Each entry is a stream's name or a pattern. `orders/*` means all streams whose names begin with `orders/`, `/` means
/// the log at `/`, and `*` means all logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Rights {
    /// The logs that may be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read: Vec<String>,
    /// The logs that may be appended to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub append: Vec<String>,
    /// The streams that may be created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub create: Vec<String>,
    /// The streams whose summaries may be stored and withdrawn.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub summarize: Vec<String>,
    /// The logs that may be read, appended to, created, changed and deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admin: Vec<String>,
}

impl Right {
    pub(super) const ALL: [Self; 5] = [
        Self::Read,
        Self::Append,
        Self::Create,
        Self::Summarize,
        Self::Admin,
    ];

    /// Returns the allowed action, worded to precede a log's name in a message.
    pub(crate) fn action(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Append => "append to",
            Self::Create => "create",
            Self::Summarize => "summarize",
            Self::Admin => "delete, change or import into",
        }
    }

    /// Returns the right's name, quoted for a message.
    pub(super) fn quoted(self) -> &'static str {
        match self {
            Self::Read => "`read`",
            Self::Append => "`append`",
            Self::Create => "`create`",
            Self::Summarize => "`summarize`",
            Self::Admin => "`admin`",
        }
    }
}

impl Rights {
    fn given(&self, right: Right) -> &[String] {
        match right {
            Right::Read => &self.read,
            Right::Append => &self.append,
            Right::Create => &self.create,
            Right::Summarize => &self.summarize,
            Right::Admin => &self.admin,
        }
    }

    pub(super) fn add(&mut self, right: Right, patterns: Vec<String>) {
        match right {
            Right::Read => &mut self.read,
            Right::Append => &mut self.append,
            Right::Create => &mut self.create,
            Right::Summarize => &mut self.summarize,
            Right::Admin => &mut self.admin,
        }
        .extend(patterns);
    }

    /// Returns each pattern with its right.
    pub(super) fn patterns(&self) -> impl Iterator<Item = (Right, &str)> {
        let of = |right| self.given(right).iter().map(move |it| (right, &**it));
        Right::ALL.into_iter().flat_map(of)
    }

    pub(super) fn allow(&self, right: Right, log: LogName<'_>) -> bool {
        let mut patterns = self.given(right).iter().chain(&self.admin);
        patterns.any(|pattern| covers(pattern, log))
    }

    /// Returns the first of these rights that `limit` lacks.
    pub(super) fn beyond(&self, limit: &Self) -> Option<(Right, &str)> {
        self.patterns().find(|&(right, pattern)| {
            let mut limits = limit.given(right).iter().chain(&limit.admin);
            !limits.any(|it| includes(it, pattern))
        })
    }
}

pub(crate) fn covers(pattern: &str, log: LogName<'_>) -> bool {
    match (log, pattern.strip_suffix('*')) {
        (LogName::Root, _) => matches!(pattern, "/" | "*"),
        (LogName::Stream(name), Some(prefix)) => name.starts_with(prefix),
        (LogName::Stream(name), None) => name == pattern && name != "/",
    }
}

/// Returns whether `outer` covers every log that `inner` covers.
fn includes(outer: &str, inner: &str) -> bool {
    match inner.strip_suffix('*') {
        Some(prefix) => (outer.strip_suffix('*')).is_some_and(|it| prefix.starts_with(it)),
        None if inner == "/" => covers(outer, LogName::Root),
        None => covers(outer, LogName::Stream(inner)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_a_name_a_prefix_or_everything() {
        let orders = LogName::Stream("shop/orders");
        for (pattern, own, stream) in [
            ("*", true, true),
            ("/", true, false),
            ("shop/orders", false, true),
            ("shop/*", false, true),
            ("shop", false, false),
            ("shop/orders/*", false, false),
            ("", false, false),
        ] {
            assert_eq!(covers(pattern, LogName::Root), own, "{pattern}");
            assert_eq!(covers(pattern, orders), stream, "{pattern}");
        }
        assert!(!covers("/", LogName::Stream("/")));
    }

    #[test]
    fn a_pattern_includes_another_if_it_covers_all_its_logs() {
        let words = |length_max| {
            let mut words = vec![String::new()];
            for at in 0.. {
                if words[at].len() == length_max {
                    break;
                }
                let longer = ['a', '/', '*'].map(|it| format!("{}{it}", words[at]));
                words.extend(longer);
            }
            words.split_off(1)
        };
        let (patterns, names) = (words(3), words(4));
        let streams = names.iter().map(|it| LogName::Stream(it));
        let logs: Vec<_> = streams.chain([LogName::Root]).collect();
        for outer in &patterns {
            for inner in &patterns {
                let expected = (logs.iter()).all(|&it| covers(outer, it) || !covers(inner, it));
                assert_eq!(includes(outer, inner), expected, "{outer} {inner}");
            }
        }
    }
}
