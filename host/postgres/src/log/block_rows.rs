//! Changes rows of `proglog.blocks`. The transaction must have locked the log's row.

use std::ops::Range;

use proglog::{Gap, GapCause, Offset, format::Frame};
use proglog_engine::{Result, blocks::records, copy::joined};

use crate::{
    block::Block,
    lookup::Head,
    transaction::Transaction,
    value::{Row, array},
};

/// Size limits for one transaction of a cut, so that it finishes well within the statement timeout.
const CUT_BYTES_MAX: u64 = 128 << 20;
const CUT_BLOCKS_MAX: u64 = 100_000;

#[derive(Clone, Copy, Default)]
pub(super) struct Removed {
    pub(super) records: u64,
    pub(super) record_bytes: u64,
    /// The total size of the changed blocks, before and after the removal.
    pub(super) bytes_before: u64,
    pub(super) bytes_after: u64,
}

/// A stored block, and the frames that will replace it.
struct Edited {
    old: Block,
    frames: Vec<Frame>,
}

/// Replaces records within `offsets` by gaps. Joins adjacent gaps of the same cause as a segment does, even across
/// blocks. A redaction in a damaged block also discards that block's damaged records.
pub(super) fn remove(
    transaction: &mut Transaction<'_>,
    log: u64,
    offsets: Range<Offset>,
    cause: impl Fn(Offset) -> Option<GapCause>,
) -> Result<Removed> {
    // Also fetch the blocks that hold the two neighboring offsets, so that their gaps can be merged.
    const SQL: &str = "
        SELECT first, next, frames FROM proglog.blocks
        WHERE log = $1 AND next BETWEEN $2 AND coalesce((SELECT min(next) FROM proglog.blocks WHERE log = $1 AND next > $3), $3)
        ORDER BY next";
    let (mut blocks, mut removed, mut last) = (Vec::<Edited>::new(), Removed::default(), 0);
    let is_redaction = cause(offsets.start) == Some(GapCause::Redacted);
    if is_redaction {
        insert_if_missing(transaction, log, offsets.start)?;
    }
    for row in transaction.query(SQL, &[&log, &offsets.start, &offsets.end])? {
        let old = block_of(&row)?;
        let frames = match old.parse() {
            Ok(frames) => frames,
            Err(_) if is_redaction && (old.first..old.next).contains(&offsets.start) => {
                removed.records += u64::from(old.frames_around(offsets.start).is_err());
                old.salvage(offsets.start)
            }
            Err(_) => continue,
        };
        blocks.push(Edited {
            old,
            frames: Vec::new(),
        });
        for mut frame in frames {
            let offset = frame.offsets().start;
            if matches!(frame, Frame::Record(_))
                && offsets.contains(&offset)
                && let Some(gap) = cause(offset).and_then(|it| Gap::of(offset..=offset, it))
            {
                removed.records += 1;
                removed.record_bytes += frame.bytes().len() as u64;
                frame = Frame::Gap(gap);
            }
            match (blocks[last].frames.last_mut(), &frame) {
                (Some(Frame::Gap(before)), Frame::Gap(gap))
                    if (before.next(), before.cause) == (gap.first, gap.cause) =>
                {
                    before.last = gap.last;
                }
                _ => {
                    last = blocks.len() - 1;
                    blocks[last].frames.push(frame);
                }
            }
        }
    }
    if removed.records > 0 {
        (removed.bytes_before, removed.bytes_after) = replace(transaction, log, &blocks)?;
    }
    Ok(removed)
}

/// If the block for `offset` is missing, inserts an empty one, so that a redaction can treat it as a damaged block.
fn insert_if_missing(transaction: &mut Transaction<'_>, log: u64, offset: Offset) -> Result<()> {
    const SQL: &str = "
        INSERT INTO proglog.blocks (log, first, next, latest_ms, appended_ms, frames)
        SELECT id, coalesce(earlier.next, lowest), coalesce(later.first, log.next),
            coalesce(earlier.latest_ms, 0), coalesce(earlier.appended_ms, 0), ''
        FROM proglog.logs log
        LEFT JOIN (SELECT * FROM proglog.blocks WHERE log = $1 AND next <= $2 ORDER BY next DESC LIMIT 1) earlier ON true
        LEFT JOIN (SELECT * FROM proglog.blocks WHERE log = $1 AND next > $2 ORDER BY next LIMIT 1) later ON true
        WHERE id = $1 AND lowest <= $2 AND $2 < coalesce(later.first, log.next)";
    transaction.query(SQL, &[&log, &offset]).map(drop)
}

/// Runs one step of a cut: removes a limited number of trailing frames, none below `end`. Updates `head`.
pub(super) fn cut_toward(
    transaction: &mut Transaction<'_>,
    head: &mut Head,
    end: Offset,
) -> Result<()> {
    const FIND_STEP: &str = "
        SELECT first FROM (
            SELECT first, sum(length(frames)) OVER later AS bytes, count(*) OVER later AS blocks
            FROM proglog.blocks WHERE log = $1 AND next > $2 WINDOW later AS (ORDER BY next DESC ROWS UNBOUNDED PRECEDING)
        ) block WHERE (bytes >= $3 OR blocks >= $4) AND first > $2 LIMIT 1";
    const FIND_DIVIDED: &str = "
        SELECT * FROM (SELECT * FROM proglog.blocks WHERE log = $1 AND next > $2 ORDER BY next LIMIT 1) block WHERE first < $2";
    // Lowers `latest_ms`, so that later appends do not inherit the timestamps of removed records.
    const LOWER_TIME: &str = "
        UPDATE proglog.blocks block
        SET latest_ms = greatest($3, (SELECT latest_ms FROM proglog.blocks WHERE log = $1 AND next = block.first))
        WHERE log = $1 AND next = $2";
    const DELETE: &str = "
        WITH deleted AS (DELETE FROM proglog.blocks WHERE log = $1 AND next > $2 RETURNING length(frames))
        SELECT coalesce(sum(length), 0) AS bytes,
            coalesce((SELECT latest_ms FROM proglog.blocks WHERE log = $1 AND next = $2), 0) AS latest_ms
        FROM deleted";
    let step = transaction
        .query(
            FIND_STEP,
            &[&head.id, &end, &CUT_BYTES_MAX, &CUT_BLOCKS_MAX],
        )?
        .pop();
    let end = step.map_or(Ok(end), |it| it.get("first"))?;
    if let Some(row) = transaction.query(FIND_DIVIDED, &[&head.id, &end])?.pop() {
        let old = block_of(&row)?;
        let mut frames = old.parse()?;
        frames.retain(|it| it.offsets().start < end);
        if let Some(Frame::Gap(gap)) = frames.last_mut() {
            gap.last = Offset(end.0 - 1);
        }
        let latest_ms = records(&frames).filter_map(|it| it.timestamp_ms()).max();
        let latest_ms = i64::try_from(latest_ms.unwrap_or(0)).unwrap_or(i64::MAX);
        let (before, after) = replace(transaction, head.id, &[Edited { old, frames }])?;
        head.bytes = (head.bytes + after).saturating_sub(before);
        transaction.query(LOWER_TIME, &[&head.id, &end, &latest_ms])?;
    }
    for row in transaction.query(DELETE, &[&head.id, &end])? {
        head.bytes = head.bytes.saturating_sub(row.get("bytes")?);
        (head.next, head.latest_ms) = (end, row.get("latest_ms")?);
    }
    Ok(())
}

/// Stores the blocks that have changed, and deletes those without frames. Returns their sizes before and after.
fn replace(transaction: &mut Transaction<'_>, log: u64, blocks: &[Edited]) -> Result<(u64, u64)> {
    // Aggregate the deleted rows to force all deletes before any insert: an edited block may reuse another block's key.
    const SQL: &str = "
        WITH deleted AS (
            DELETE FROM proglog.blocks WHERE log = $1 AND next = ANY ($2) RETURNING next, latest_ms, appended_ms, nonce
        ), kept (latests, appendeds, nonces) AS (
            SELECT array_agg(latest_ms ORDER BY next), array_agg(appended_ms ORDER BY next), array_agg(nonce ORDER BY next)
            FROM deleted
        )
        INSERT INTO proglog.blocks (log, first, next, frames, latest_ms, appended_ms, nonce)
        SELECT $1, edited.* FROM kept, unnest($3, $4, $5, latests, appendeds, nonces) edited (first) WHERE first IS NOT NULL";
    let mut changed = array(blocks, |it| (it, joined(&it.frames)));
    changed.retain(|(it, new)| it.old.frames != *new);
    let keys = array(&changed, |it| it.0.old.next);
    let firsts = array(&changed, |it| Some(it.0.frames.first()?.offsets().start));
    let nexts = array(&changed, |it| Some(it.0.frames.last()?.offsets().end));
    transaction.query(
        SQL,
        &[&log, &keys, &firsts, &nexts, &array(&changed, |it| &*it.1)],
    )?;
    let before = changed.iter().map(|it| it.0.old.frames.len() as u64).sum();
    Ok((before, changed.iter().map(|it| it.1.len() as u64).sum()))
}

fn block_of(row: &Row) -> Result<Block> {
    Ok(Block {
        first: row.get("first")?,
        next: row.get("next")?,
        frames: row.get("frames")?,
    })
}
