//! The engine for NATS JetStream, against real servers on 127.0.0.1. `.ci/setup nats` installs `nats-server`.
#![cfg(target_os = "linux")]

mod engine;
mod faults;
mod history;
mod jet_stream;
mod joined;
mod mirror;
mod nodes;
mod observer;
mod refusals;
mod released;
mod served;
mod summaries;
mod vectors;
