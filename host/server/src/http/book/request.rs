//! Parses requests to the API from the book *Distributed Services with Go*.

use std::fmt;

use base64::{
    Engine as _, alphabet,
    engine::{
        DecodePaddingMode,
        general_purpose::{GeneralPurpose, GeneralPurposeConfig},
    },
};
use proglog::Offset;
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    Outcome, ServerError,
    http::query::Query,
    log::Posted,
    posted::{Fields, Object, PostedRecord, WholeNumber},
};

/// The body of an append.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AppendRequest {
    pub(super) record: PostedRecord,
    expected_next_offset: Option<WholeNumber>,
}

impl AppendRequest {
    pub(super) fn parse(body: &[u8]) -> Outcome<Self> {
        let Object::<Self>(mut request) = parse_json(body, r#"{"record":{"value":"<base64>"}}"#)?;
        request.record.appended_ms = None;
        Ok(request)
    }
}

impl From<AppendRequest> for Posted {
    fn from(request: AppendRequest) -> Self {
        let mut append = Self {
            records: vec![request.record],
            ..Self::default()
        };
        append.options.expected_next_offset = request.expected_next_offset.map(|it| Offset(it.0));
        append
    }
}

impl Fields for AppendRequest {
    const EXPECTED: &'static str = "an object with `record`";
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadRequest {
    offset: WholeNumber,
}

impl Fields for ReadRequest {
    const EXPECTED: &'static str = "an object with `offset`";
}

/// Returns the offset of the record to read, from the query or from the body.
pub(super) fn parse_offset(query: &str, body: &[u8]) -> Outcome<Offset> {
    match (query.is_empty(), body.is_empty()) {
        (false, true) => parse_query(query),
        (true, false) => {
            let Object::<ReadRequest>(request) = parse_json(body, r#"{"offset":0}"#)?;
            Ok(Offset(request.offset.0))
        }
        (false, false) => Err(ServerError::invalid(
            "both the query and the body have content; send the offset in only one of them",
        )),
        (true, true) => Err(ServerError::invalid(
            "the request has no offset; send GET /?offset=0, or the body {\"offset\":0}",
        )),
    }
}

/// Decodes a producer's id from a path.
pub(in crate::http) fn parse_producer_id(id: &str) -> Outcome<Vec<u8>> {
    const OF_URLS: GeneralPurpose = GeneralPurpose::new(
        &alphabet::URL_SAFE,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    OF_URLS.decode(id).map_err(|error| {
        ServerError::invalid(format!(
            "{id} is not a producer's id: {error}; encode the id as base64 with - and _ instead of + and /"
        ))
    })
}

fn parse_query(query: &str) -> Outcome<Offset> {
    let mut query = Query::parse(query)?;
    let offset = query.offset("offset")?;
    query.end()?;
    offset.ok_or_else(|| ServerError::invalid("the query has no `offset`; send GET /?offset=0"))
}

fn parse_json<T: DeserializeOwned>(body: &[u8], example: &str) -> Outcome<T> {
    let wrong =
        |what: &dyn fmt::Display| ServerError::invalid(format!("{what}; send JSON like {example}"));
    if body.is_empty() {
        return Err(wrong(&"the body is empty"));
    }
    match encoding_rs::UTF_8.decode(body) {
        (text, _, false) => serde_json::from_str(&text).map_err(|error| wrong(&error)),
        _ => Err(wrong(&"the body is not text in UTF-8")),
    }
}

#[cfg(test)]
mod tests {
    use super::{AppendRequest, parse_offset, parse_producer_id};
    use proglog::Offset;

    fn value(body: &str) -> Vec<u8> {
        AppendRequest::parse(body.as_bytes()).unwrap().record.value
    }

    fn refused(body: &str) -> String {
        AppendRequest::parse(body.as_bytes())
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn takes_what_the_books_program_takes() {
        assert_eq!(
            value(r#"{"record":{"value":"TGV0J3MgR28gIzEK"}}"#),
            b"Let's Go #1\n"
        );
        assert_eq!(value(r#"{"record":{"value":"aGk=","offset":7}}"#), b"hi");
        let read = r#"{"record":{"value":"aGk=","offset":7,"timestamp_ms":1,"appended_ms":2}}"#;
        assert_eq!(value(read), b"hi");
        assert_eq!(value(r#"{"record":{"value":null}}"#), b"");
        assert_eq!(value(r#"{"record":"aGk="}"#), b"hi");
        assert_eq!(
            value(r#"{"record":{"value":"aG\r\nk="}}"#),
            b"hi",
            "Go skips line breaks"
        );
        assert_eq!(
            value(r#"{"record":{"value":"aGl="}}"#),
            b"hi",
            "Go ignores spare bits"
        );
    }

    #[test]
    fn says_what_is_wrong_with_an_append() {
        for (body, said) in [
            ("", "the body is empty"),
            ("{", "EOF while parsing"),
            ("[]", "expected an object with `record`"),
            (r#"["aGk="]"#, "expected an object with `record`"),
            (r#"[{"value":"aGk="}]"#, "expected an object with `record`"),
            (r#"{"record":["aGk="]}"#, "an object with `value`"),
            (
                r#"{"record":{"value":"","headers":[["n","aGk="]]}}"#,
                "a header: an object with `name`",
            ),
            ("{}", "missing field `record`"),
            (r#"{"record":{}}"#, "missing field `value`"),
            (
                r#"{"record":{"value":"aGk=","colour":1}}"#,
                "unknown field `colour`",
            ),
            (r#"{"record":"","recrod":""}"#, "unknown field `recrod`"),
            (r#"{"record":"","record":""}"#, "duplicate field `record`"),
            (r#"{"record":7}"#, "the value alone as base64"),
            (r#"{"record":{"value":7}}"#, "expected a string of base64"),
            (r#"{"record":"aGk"}"#, "padding is missing"),
            (r#"{"record":"aG-_"}"#, "unexpected '-' at character 2"),
            (r#"{"record":"a"}"#, "not standard base64"),
            (
                r#"{"record":{"value":"","timestamp_ms":-1}}"#,
                "a whole number from 0",
            ),
            (
                r#"{"record":{"value":"","headers":[{"value":""}]}}"#,
                "missing field `name`",
            ),
            (
                r#"{"record":{"value":"","producer":{"id":"YQ=="}}}"#,
                "missing field `sequence`",
            ),
            (
                r#"{"record":{"value":"","producer":["YQ==",1]}}"#,
                "a producer: an object with `id`",
            ),
            (
                r#"{"record":"","expected_next_offset":-1}"#,
                "a whole number from 0",
            ),
            (r#"{"record":""} {}"#, "trailing characters"),
        ] {
            let message = refused(body);
            assert!(message.contains(said), "{body}: {message}");
            assert!(message.contains("send JSON like"), "{message}");
        }
    }

    #[test]
    fn reads_a_producer_from_a_path() {
        for id in ["_-8", "_-8="] {
            assert_eq!(parse_producer_id(id).unwrap(), [0xff, 0xef]);
        }
        for id in ["/+8=", "a", "%"] {
            let message = parse_producer_id(id).unwrap_err().to_string();
            assert!(message.contains("base64"), "{message}");
        }
    }

    #[test]
    fn reads_the_offset_from_query_or_body() {
        assert_eq!(parse_offset("", br#"{"offset":7}"#).unwrap(), Offset(7));
        assert_eq!(parse_offset("offset=7", b"").unwrap(), Offset(7));
        let highest = format!("offset={}", u64::MAX);
        assert_eq!(parse_offset(&highest, b"").unwrap(), Offset(u64::MAX));
        for (query, body, said) in [
            ("", "", "the request has no offset"),
            ("offset=1", r#"{"offset":1}"#, "both the query and the body"),
            ("offset=-1", "", "offset=-1 is invalid; give a whole number"),
            ("offset=1.5", "", "a whole number"),
            (
                "offset=%2B0",
                "",
                "offset=+0 is invalid; give a whole number",
            ),
            ("offset=", "", "a whole number"),
            ("offset=18446744073709551616", "", "a whole number"),
            ("offset=1&offset=2", "", "more than one"),
            ("ofset=1", "", "unknown query parameter `ofset`"),
            ("", r#"{"offset":-1}"#, "a whole number"),
            ("", r#"{"offset":1.5}"#, "a whole number"),
            ("", r#"{"offset":"1"}"#, "a whole number"),
            ("", r#"{"offset":null}"#, "a whole number"),
            ("", "[0]", "expected an object with `offset`"),
            ("", r#"{"ofset":1}"#, "unknown field `ofset`"),
            ("", "{}", "missing field `offset`"),
        ] {
            let message = parse_offset(query, body.as_bytes())
                .unwrap_err()
                .to_string();
            assert!(message.contains(said), "{query} {body}: {message}");
        }
    }
}
