//! Reads a line of a JSON export.

use proglog::{Gap, Offset};
use proglog_engine::wire::fields::{DamagedFields, ExportFields, GapFields};

use super::item::{CopiedRecord, Item};
use crate::cli::offsets::Stretch;

/// Parses a line into an optional item and an optional `export_end`. Adds the line's `removed_effects` to `effects`.
/// Returns an error message if the line is invalid.
pub(super) fn read_line(
    line: &[u8],
    effects: &mut Vec<serde_json::Value>,
) -> Result<(Option<Item>, Option<Offset>), String> {
    let mut line = serde_json::from_slice::<ExportFields>(line).map_err(|error| {
        let text = error.to_string();
        match text.rsplit_once(" at line ") {
            Some((what, _)) => format!("{what}, at column {}", error.column()),
            None => text,
        }
    })?;
    let end = line.export_end;
    effects.extend(line.removed_effects.take().into_iter().flatten());
    let is_end_alone = end.is_some()
        && line.offset().is_none()
        && !line.has_value()
        && line.gap.is_none()
        && line.damaged.is_none();
    let item = if is_end_alone {
        // A line with only `export_end` has no item: the export failed before its first record.
        line.export_begin.map(Item::Empty)
    } else {
        Some(read_item(line)?)
    };
    Ok((item, end))
}

fn read_item(line: ExportFields) -> Result<Item, String> {
    let has_other_keys = line.is_record() || line.export_begin.is_some();
    if let Some(GapFields { first, last, cause }) = line.gap {
        if has_other_keys || line.damaged.is_some() {
            return Err("a line with `gap` must have no other keys".to_owned());
        }
        let gap = Gap::of(first..=last, cause)
            .ok_or("the `last` offset of a `gap` must be at least `first` and below 2^64-1")?;
        return Ok(Item::Gap(gap));
    }
    if let Some(DamagedFields { first, last }) = line.damaged {
        let damaged = (!has_other_keys && first <= last).then_some(Stretch { first, last });
        return damaged.map(Item::Damaged).ok_or_else(|| {
            "a line with `damaged` must have no other keys, and `last` must be at least `first`"
                .to_owned()
        });
    }
    if line.export_begin.is_some() {
        return Err(
            "a line with `export_begin` may have only `export_end` as its other key".to_owned(),
        );
    }
    Ok(Item::Record(CopiedRecord {
        offset: line.offset().ok_or("it has no `offset`")?,
        batch_remaining: line.batch_remaining.unwrap_or_default(),
        batch_records: line.batch_records.unwrap_or_default(),
        fields: line.into_record()?,
    }))
}

#[cfg(test)]
mod tests {
    use proglog::Offset;

    use super::Item;

    fn read_line(line: &[u8]) -> Result<(Option<Item>, Option<Offset>), String> {
        super::read_line(line, &mut Vec::new())
    }

    #[test]
    fn says_what_is_wrong_with_a_line() {
        for (line, what) in [
            (r#"{"offset":1}"#, "it has no `value`"),
            (r#"{"value":""}"#, "it has no `offset`"),
            ("{}", "it has no `offset`"),
            ("[]", "invalid"),
            ("7", "invalid type: integer `7`"),
            ("x", "expected value, at column 1"),
            (r#"{"offset":1,"value":""#, "EOF while parsing"),
            (r#"{"offset":1,"value":""}}"#, "trailing characters"),
            (r#"{"offset":-1,"value":""}"#, "invalid value: integer `-1`"),
            (r#"{"offset":1.5,"value":""}"#, "invalid type"),
            (r#"{"offset":18446744073709551616,"value":""}"#, "invalid"),
            (r#"{"offset":"1","value":""}"#, "invalid type: string"),
            (r#"{"offset":1,"value":7}"#, "expected a string of base64"),
            (r#"{"offset":1,"value":"a"}"#, "not standard base64"),
            (r#"{"offset":1,"value":"YQ"}"#, "not standard base64"),
            (r#"{"offset":1,"value":"YR=="}"#, "not standard base64"),
            (r#"{"offset":1,"value":"_w=="}"#, "not standard base64"),
            (r#"{"offset":1,"value":"","value":""}"#, "duplicate field"),
            (
                r#"{"offset":1,"value":"","more":1}"#,
                "unknown field `more`",
            ),
            (
                r#"{"offset":1,"value":"","timestamp_ms":-1}"#,
                "invalid value",
            ),
            (
                r#"{"offset":1,"value":"","batch_remaining":4294967296}"#,
                "invalid value",
            ),
            (
                r#"{"offset":1,"value":"","headers":[{"name":"a"}]}"#,
                "missing field `value`",
            ),
            (
                r#"{"offset":1,"value":"","headers":{}}"#,
                "invalid type: map",
            ),
            (
                r#"{"damaged":{"first":2,"last":1}}"#,
                "a line with `damaged` must have no other keys",
            ),
            (
                r#"{"offset":1,"value":"","damaged":{"first":1,"last":1}}"#,
                "a line with `damaged` must have no other keys",
            ),
            (
                r#"{"damaged":{"first":1,"last":1},"key":""}"#,
                "a line with `damaged` must have no other keys",
            ),
            (
                r#"{"gap":{"first":1,"last":1,"cause":"lost"},"headers":[]}"#,
                "a line with `gap` must have no other keys",
            ),
            (
                r#"{"export_begin":1,"offset":1,"value":""}"#,
                "a line with `export_begin` may have only `export_end`",
            ),
            (
                r#"{"offset":1,"value":"","producer":{"id":"","sequence":1}}"#,
                "the `id` of a `producer` has 0 bytes; it must have 1 to 32",
            ),
            ("\u{feff}{}", "expected value"),
        ] {
            let wrong = read_line(line.as_bytes()).unwrap_err();
            assert!(wrong.contains(what), "{line}: {wrong}");
            assert!(!wrong.contains("line 1"), "{wrong}");
        }
        let wrong = read_line(b"{\"offset\":1,\"value\":\"\xff\"}").unwrap_err();
        assert!(wrong.contains("invalid unicode"), "{wrong}");
        let plain = r#" {"value":"aGk=","key":null,"offset":3,"headers":[]} "#;
        let (Some(Item::Record(record)), None) = read_line(plain.as_bytes()).unwrap() else {
            panic!("no record");
        };
        assert_eq!(
            (record.offset, &*record.fields.value),
            (Offset(3), &b"hi"[..])
        );
        assert_eq!(
            (record.to_append().timestamp_ms, record.to_append().key),
            (Some(0), &b""[..])
        );
        let (item, end) = read_line(br#"{"export_end":7}"#).unwrap();
        assert_eq!((item, end), (None, Some(Offset(7))));
        let (item, end) = read_line(br#"{"export_begin":7,"export_end":7}"#).unwrap();
        assert_eq!((item, end), (Some(Item::Empty(Offset(7))), Some(Offset(7))));
    }
}
