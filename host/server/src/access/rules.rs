//! Rules give rights by the claims of a JWT. A rule is a pattern with claims in braces, such as `user/{sub}/*`.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::{Right, Rights};

/// The most patterns that one token can get. Two arrays in one rule multiply.
const PATTERNS_MAX: usize = 10_000;

pub(super) type Claims = Map<String, Value>;

#[derive(Debug)]
pub(super) struct Rules(Vec<(Right, Vec<Term>)>);

#[derive(Debug)]
enum Term {
    Text(String),
    Claim(String),
}

impl Rules {
    pub(super) fn parse(rules: &Rights) -> Result<Self, String> {
        let parsed = rules.patterns().map(|(right, rule)| match parse(rule) {
            Ok(parts) => Ok((right, parts)),
            Err(reason) => Err(format!(
                "the rule {rule:?} {reason}; give one such as user/{{sub}}/*"
            )),
        });
        parsed.collect::<Result<_, _>>().map(Self)
    }

    /// Returns the rights that these claims give, or `None` if there are too many.
    pub(super) fn apply(&self, claims: &Claims) -> Option<Rights> {
        let (mut rights, mut left) = (Rights::default(), PATTERNS_MAX);
        for (right, parts) in &self.0 {
            let mut patterns = vec![String::new()];
            for part in parts {
                let values = match part {
                    Term::Text(text) => vec![text.into()],
                    Term::Claim(name) => values(claims, name),
                };
                left.checked_sub(patterns.len() * values.len())?;
                let longer = |start| values.iter().map(move |it| format!("{start}{it}"));
                patterns = patterns.iter().flat_map(longer).collect();
            }
            left -= patterns.len();
            rights.add(*right, patterns);
        }
        Some(rights)
    }
}

fn parse(rule: &str) -> Result<Vec<Term>, &'static str> {
    let (mut parts, mut rest) = (Vec::new(), rule);
    while let Some((text, after)) = rest.split_once('{') {
        let (claim, after) = after.split_once('}').ok_or("lacks a `}`")?;
        if claim.is_empty() || claim.contains('{') || text.contains('}') {
            return Err("has braces without a claim's name");
        }
        // With `user/{sub}*`, the user `al` would get the streams of `alice`.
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

/// Returns the values of a claim that are safe in a pattern. `a.b` is the claim of that name, or the member `b` of `a`.
fn values<'a>(claims: &'a Claims, name: &str) -> Vec<Cow<'a, str>> {
    let nested = || {
        let mut names = name.split('.');
        let outermost = claims.get(names.next()?)?;
        names.try_fold(outermost, |value, name| value.get(name))
    };
    let values = match claims.get(name).or_else(nested) {
        Some(Value::Array(values)) => values,
        value => value.map_or(&[][..], std::slice::from_ref),
    };
    let is_safe = |it: &Cow<'_, str>| !it.is_empty() && !it.contains(['/', '*']);
    values.iter().filter_map(text).filter(is_safe).collect()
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
        ] {
            assert_eq!(apply(rule).unwrap().read, expected, "{rule}");
        }
        for claim in ["missing", "empty", "null", "yes", "star", "slash", "app"] {
            for rule in [format!("{{{claim}}}"), format!("{{sub}}/{{{claim}}}/*")] {
                let rights = rules(&rule).unwrap().apply(claims.as_object().unwrap());
                assert_eq!(rights, Some(Rights::default()), "{rule}");
            }
        }
        assert_eq!(apply("{many}/{many}"), None);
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
        ] {
            assert!(rules(rule).is_err(), "{rule}");
        }
    }
}
