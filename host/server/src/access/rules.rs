//! Rules derive rights from a JWT's claims. A rule is a pattern with claims in braces, such as `user/{sub}/*`.
//! It may begin with conditions, such as `{role=editor}`.

use std::borrow::Cow;

use serde::Serialize;
use serde_json::{Map, Value};

use super::{Right, Rights};

/// The most patterns that one token can get. A rule with two array claims yields every combination.
const PATTERNS_MAX: usize = 10_000;

pub(super) type Claims = Map<String, Value>;

#[derive(Debug)]
pub(super) struct Rules(Vec<(Right, String, Vec<Term>)>);

#[derive(Debug)]
enum Term {
    Text(String),
    Claim(String),
    /// A claim, and the value that it must have.
    Condition(String, String),
}

/// A rule that did not fully apply to a token, because a claim was missing or had an unusable value.
#[derive(Debug, Serialize)]
pub(super) struct UnmetRule {
    pub(super) right: Right,
    pub(super) rule: String,
    pub(super) reason: String,
}

impl UnmetRule {
    /// Returns the text with which every name of the rule begins.
    pub(super) fn first_text(&self) -> &str {
        let mut pattern = &*self.rule;
        while let Some((_, _, after)) = condition(pattern) {
            pattern = after;
        }
        pattern.split('{').next().unwrap_or_default()
    }
}

impl Rules {
    pub(super) fn parse(rules: &Rights) -> Result<Self, String> {
        let parsed = rules.patterns().map(|(right, rule)| match parse(rule) {
            Ok(parts) => Ok((right, rule.to_owned(), parts)),
            Err(reason) => Err(format!(
                "the rule {rule:?} {reason}; give one such as user/{{sub}}/*"
            )),
        });
        parsed.collect::<Result<_, _>>().map(Self)
    }

    /// Returns the rights that `claims` grant, and the unmet rules. Returns `None` beyond [`PATTERNS_MAX`] patterns.
    pub(super) fn apply(&self, claims: &Claims) -> Option<(Rights, Vec<UnmetRule>)> {
        let (mut rights, mut unmet, mut left) = (Rights::default(), Vec::new(), PATTERNS_MAX);
        for (right, rule, parts) in &self.0 {
            let mut patterns = vec![String::new()];
            for part in parts {
                let (values, reason) = match part {
                    Term::Text(text) => (vec![text.into()], None),
                    Term::Claim(term) => values(claims, term),
                    Term::Condition(name, value) if has_value(claims, name, value) => continue,
                    Term::Condition(name, value) => {
                        let reason = format!("the token's claim `{name}` is not {value}");
                        (Vec::new(), Some(reason))
                    }
                };
                unmet.extend(reason.map(|reason| UnmetRule {
                    right: *right,
                    rule: rule.clone(),
                    reason,
                }));
                left.checked_sub(patterns.len() * values.len())?;
                let longer = |start| values.iter().map(move |it| format!("{start}{it}"));
                patterns = patterns.iter().flat_map(longer).collect();
            }
            left -= patterns.len();
            rights.add(*right, patterns);
        }
        Some((rights, unmet))
    }
}

fn parse(rule: &str) -> Result<Vec<Term>, &'static str> {
    let (mut parts, mut rest) = (Vec::new(), rule);
    while let Some((name, value, after)) = condition(rest) {
        let is_padded = name.trim() != name || value.trim() != value;
        if name.is_empty() || value.is_empty() || is_padded || name.ends_with(['!', '*']) {
            return Err("has a condition that is not like {role=editor}");
        }
        parts.push(Term::Condition(name.to_owned(), value.to_owned()));
        rest = after;
    }
    parts.extend(parse_pattern(rest)?);
    // In a URL, `=` is a part of the claim's name.
    let is_condition = |name: &str| name.contains('=') && !name.contains("://");
    if (parts.iter()).any(|it| matches!(it, Term::Claim(name) if is_condition(name))) {
        return Err(
            "has a condition that does not directly precede its names, as in {role=editor}docs/*",
        );
    }
    Ok(parts)
}

fn parse_pattern(mut rest: &str) -> Result<Vec<Term>, &'static str> {
    let mut parts = Vec::new();
    while let Some((text, after)) = rest.split_once('{') {
        let (claim, after) = after.split_once('}').ok_or("lacks a `}`")?;
        if claim.is_empty() || claim.contains('{') || text.contains('}') {
            return Err("has braces without a claim's name");
        }
        // Require a `/` before `*` or another claim: `user/{sub}*` would give the user `al` the streams of `alice`.
        if (after.split('/').next()).is_some_and(|it| it.contains(['*', '{'])) {
            return Err("needs a `/` between a claim and the next claim or `*`");
        }
        parts.extend([Term::Text(text.to_owned()), Term::Claim(claim.to_owned())]);
        rest = after;
    }
    if rest.contains('}') {
        return Err("lacks a `{`");
    }
    parts.push(Term::Text(rest.to_owned()));
    Ok(parts)
}

/// Splits a condition off the start of a rule. Braces before a `/` stand for a name's first part, so they have a
/// claim.
fn condition(rule: &str) -> Option<(&str, &str, &str)> {
    let (term, after) = rule.strip_prefix('{')?.split_once('}')?;
    let (name, value) = term.split_once('=')?;
    (!after.is_empty() && !after.starts_with('/')).then_some((name, value, after))
}

/// Returns whether a claim is `expected`, or is an array with that element.
fn has_value(claims: &Claims, name: &str, expected: &str) -> bool {
    let is_expected = |value: &Value| match value {
        Value::Bool(value) => expected.parse() == Ok(*value),
        value => text(value).is_some_and(|it| it == expected),
    };
    match find(claims, name) {
        Some(Value::Array(values)) => values.iter().any(is_expected),
        value => value.is_some_and(is_expected),
    }
}

/// Returns a claim's values that are safe in a pattern. Also returns a reason if any value was rejected or none exists.
///
/// A rule must ask for paths with `{/name}`, and for an object's keys with `{name.*}`. Otherwise the user `/al` would get
/// the streams of `al`, and all users whose team is `{"id": …}` would share the team `id`.
fn values<'a>(claims: &'a Claims, term: &str) -> (Vec<Cow<'a, str>>, Option<String>) {
    let name = term.trim_start_matches('/').trim_end_matches(".*");
    let (takes_paths, takes_keys) = (term.starts_with('/'), term.ends_with(".*"));
    let reason = |flaw: &str| Some(format!("the token's claim `{name}` {flaw}"));
    let all = match find(claims, name) {
        None | Some(Value::Null) => return (Vec::new(), reason("is missing")),
        Some(Value::Object(map)) if takes_keys => map.keys().map(|it| Some(it.into())).collect(),
        Some(Value::Object(_)) => {
            let flaw = format!("is an object; write {{{name}.MEMBER}}, or {{{name}.*}} for keys");
            return (Vec::new(), reason(&flaw));
        }
        Some(Value::Array(values)) => values.iter().map(text).collect(),
        Some(value) => vec![text(value)],
    };
    let is_safe = |it: &str| !it.is_empty() && !it.contains(['/', '*']);
    let (mut safe, mut flaw) = (Vec::new(), all.is_empty().then_some("is empty"));
    let has_path = format!("has a path; write {{/{name}}}");
    for value in all.into_iter().map(Option::unwrap_or_default) {
        match (value.strip_prefix('/')).filter(|it| it.split('/').all(is_safe)) {
            Some(path) if takes_paths => safe.push(path.to_owned().into()),
            Some(_) => flaw = Some(&has_path),
            None if is_safe(&value) => safe.push(value),
            None => flaw = Some("must be a whole number, or non-empty text without `/` and `*`"),
        }
    }
    (safe, flaw.and_then(reason))
}

/// Looks up a claim. For `a.b`, tries that exact name, then the member `b` of `a`. Either part may itself contain dots.
fn find<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let member = |(at, _)| find(claims.get(&name[..at])?.as_object()?, &name[at + 1..]);
    (claims.get(name)).or_else(|| name.match_indices('.').find_map(member))
}

/// Returns a string, or the digits of a whole number.
pub(super) fn text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::String(text) => Some(text.into()),
        Value::Number(number) if !number.is_f64() => Some(number.to_string().into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rules(rule: &str) -> Result<Rules, String> {
        Rules::parse(&Rights {
            read: vec![rule.to_owned()],
            ..Rights::default()
        })
    }

    #[test]
    fn only_safe_claims_give_rights() {
        let claims = json!({
            "sub": "al", "id": 7, "org": ["a", "", "b/c", "*", 1.5, ["d"], "e"], "empty": "", "null": null, "yes": true,
            "star": "a*", "slash": "/", "braces": "{sub}", "app": {"team": "t"}, "https://x.example/org": "o",
            "https://x.example/app": {"a.b": {"c": "d"}}, "none": [], "orgs": {"a": {}, "b/c": {}, "*": {}},
            "https://x.example?a=b": "c", "path": "/al", "groups": ["/a", "/b/c", "d", "/", "//", "/e/", "/f*", "g/h"],
            "many": Vec::from_iter(0..101),
        });
        let apply = |rule| rules(rule).unwrap().apply(claims.as_object().unwrap());
        for (rule, expected) in [
            ("news", &["news"][..]),
            ("user/{sub}/*", &["user/al/*"]),
            ("doc-{id}.json", &["doc-7.json"]),
            ("{org}/{sub}", &["a/al", "e/al"]),
            ("{braces}/x", &["{sub}/x"]),
            ("{app.team}/{https://x.example/org}", &["t/o"]),
            ("{https://x.example/app.a.b.c}", &["d"]),
            ("{/groups}", &["a", "b/c", "d"]),
            ("{orgs.*}/*", &["a/*"]),
            ("{org.*}", &["a", "e"]),
            ("{yes=true}{app.team=t}user/{sub}/*", &["user/al/*"]),
            ("{org=e}{id=7}*", &["*"]),
            ("{yes=true}{sub}/x", &["al/x"]),
            ("{https://x.example?a=b}/x", &["c/x"]),
            ("{yes=false}news", &[]),
            ("{missing=false}news", &[]),
            ("{null=null}news", &[]),
            ("{yes=true}{sub=a}{sub}/*", &[]),
        ] {
            assert_eq!(apply(rule).unwrap().0.read, expected, "{rule}");
        }
        for (claim, reason) in [
            ("missing", "`missing` is missing"),
            ("sub.x", "`sub.x` is missing"),
            ("null", "is missing"),
            ("none", "is empty"),
            ("empty", "non-empty text"),
            ("yes", "whole number"),
            ("star", "without `/` and `*`"),
            ("slash", "without `/` and `*`"),
            ("path", "write {/path}"),
            ("app", "{app.*}"),
        ] {
            for rule in [format!("{{{claim}}}"), format!("{{sub}}/{{{claim}}}/*")] {
                let applied = rules(&rule).unwrap().apply(claims.as_object().unwrap());
                let (rights, unmet) = applied.unwrap();
                assert_eq!((rights, unmet.len()), (Rights::default(), 1), "{rule}");
                assert!(unmet[0].reason.contains(reason), "{unmet:?}");
            }
        }
        assert_eq!(apply("{org}/{sub}").unwrap().1.len(), 1);
        assert!(apply("{many}/{many}").is_none());
    }

    #[test]
    fn a_rule_that_would_mix_up_users_is_refused() {
        for rule in [
            "{sub}*",
            "{sub}-*",
            "{org}-{sub}/*",
            "{sub",
            "sub}",
            "{}",
            "{{sub}}",
            "}{sub}",
            "{role!=a}*",
            "{role=a}{sub}/{org=b}",
            "news/{role=a}*",
            "{role=a}",
            "team/{role=a}/*",
            "{role = a}news",
            "{role=}news",
            "{orgs.*=a}news",
        ] {
            assert!(rules(rule).is_err(), "{rule}");
        }
    }
}
