//! Tests of the log's behaviour that the shared vectors do not cover.

mod bit_flips;
mod book;
mod compression;
mod copies;
mod either_import;
mod exports;
mod following;
mod format;
mod kill;
mod protobuf;
mod readers;
mod repair;
mod reserved;
mod retention;
mod retries;
mod round_trip;
mod scans;
mod size_limit;
mod sync_interval;
mod times;
