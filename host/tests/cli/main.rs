//! End-to-end tests of the `proglog` binary: the command line and the server.
#![cfg(unix)]

#[path = "../shared/exports.rs"]
mod exports;
#[path = "../shared/program/mod.rs"]
mod program;
#[path = "../shared/server/mod.rs"]
mod server;

mod append_again;
mod append_and_read;
mod append_files;
mod append_following;
mod append_lines;
mod archive;
mod beside_server;
mod client;
mod compact;
mod copies;
mod crowd;
mod deployment;
mod dump;
mod exchange;
mod exchange_ends;
mod exchange_gaps;
mod exchange_stops;
mod failures;
mod full_disk;
mod import;
mod info;
mod interrupted;
mod journal;
mod journal_kills;
mod lost_files;
mod owner;
mod pages;
mod provider;
mod reading;
mod readme;
mod released;
mod remote;
mod repair;
mod restore;
mod serve_budgets;
mod serve_caching;
mod serve_changes;
mod serve_damage;
mod serve_durability;
mod serve_erasure;
mod serve_events;
mod serve_gaps;
mod serve_jwt;
mod serve_kills;
mod serve_limits;
mod serve_logging;
mod serve_readers;
mod serve_removal;
mod serve_senders;
mod serve_settings;
mod serve_sockets;
mod serve_state;
mod serve_streams;
mod serve_summaries;
mod serve_supervised;
mod serve_tokens;
mod serve_uploads;
mod serve_users;
mod served;
mod shipping;
mod snapshot;
mod stray;
mod streams;
mod systems;
mod truncate;
mod upgrade;
mod verify;
