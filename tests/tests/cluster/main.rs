//! The engines for NATS and PostgreSQL, against real servers on 127.0.0.1. `.ci/setup nats postgres` installs them.
#![cfg(target_os = "linux")]

mod conditions;
mod engine;
mod faults;
mod history;
mod jet_stream;
mod joined;
mod mirror;
mod nodes;
mod observer;
mod postgres;
mod refusals;
mod released;
mod store;
mod summaries;
mod vectors;
