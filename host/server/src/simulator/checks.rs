//! Seeded runs that test write checks. The mock backend randomly accepts, refuses, hangs or fails, even for a retry.
//!
//! A request may wait for the backend across steps, so these runs have their own step function and per-sender model.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::Range,
    sync::{Arc, Mutex},
};

use axum::{
    body::to_bytes,
    extract::Request,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use fastrand::Rng;
use proglog::{AppendOptions, Clock, NewRecord, Offset, Options, embed::Sequencer};
use ring::hmac;
use serde_json::{Value, json};
use tokio::{sync::oneshot, task::JoinHandle};
use tower::{service_fn, util::BoxCloneSyncService};

use super::{
    Run, STEPS_PER_RUN,
    client::{Answer, Call},
    faults::Fault,
    plan::{one_in, pick},
    reading::LINES,
    server::Server,
    simulation::{Checked, Simulation, violation},
    step_count,
};
use crate::{IdentityProvider, ProviderKeys, Rights, Tokens, WriteRules, http::Guards, lock};

const SECRET: &str = "dGhlIHNlY3JldCBvZiB0aGUgc2ltdWxhdG9y";
const STREAMS: usize = 2;
/// Three users send to each stream: one with `Producer-Id`, one through `/v1/records`, and one by shipping frames.
const SENDERS: usize = 3 * STREAMS;

/// A sender's index and a message number. The pair is also the record's value.
type Message = (usize, u64);

/// A sender's progress. Every message below `next` was acknowledged, unless it is in `refused`.
#[derive(Default)]
struct Sender {
    next: u64,
    refused: BTreeSet<u64>,
}

struct Question {
    json: Value,
    answer: oneshot::Sender<Response>,
}

struct CheckedRun {
    simulation: Simulation,
    random: Rng,
    guards: Guards,
    senders: [Sender; SENDERS],
    running: Vec<(usize, Range<u64>, JoinHandle<Response>)>,
    questions: Arc<Mutex<Vec<Question>>>,
    /// The offsets that verdicts have allowed for each message. `None` allows any.
    accepted: BTreeMap<Message, Vec<Option<usize>>>,
    objected: BTreeSet<Message>,
}

impl CheckedRun {
    fn new(seed: u64, guards: Guards) -> Self {
        fastrand::seed(seed);
        Self {
            simulation: Simulation::new(Run::new(seed).plan, true),
            random: Rng::with_seed(seed),
            guards,
            senders: Default::default(),
            running: Vec::new(),
            questions: Arc::default(),
            accepted: BTreeMap::new(),
            objected: BTreeSet::new(),
        }
    }

    fn execute(&mut self) -> Checked {
        self.restart(false)?;
        for stream in 0..STREAMS {
            let created = self.simulation.ask(&call("PUT", "stream", stream, ""));
            assert_eq!(created.status, 201, "{created}");
        }
        (0..STEPS_PER_RUN).try_for_each(|_| self.step())?;
        self.simulation.advance(60_000);
        self.collect()?;
        if !self.running.is_empty() {
            return violation("a request waits for ever", "");
        }
        (0..STREAMS).try_for_each(|stream| self.audit(stream))?;
        self.restart(true)?;
        (0..STREAMS).try_for_each(|stream| self.audit(stream))
    }

    fn step(&mut self) -> Checked {
        let has_fault = self.random.u8(..100) < self.simulation.plan.fault_percent;
        (self.simulation).inject(has_fault.then(|| Fault::new(&mut self.random)));
        match self.random.u8(..40) {
            0 => self.simulation.advance(6000),
            1 => self.simulation.server().tidy(),
            2 => self.simulation.server().close_logs(),
            3..22 => self.send(),
            // Sometimes answer two checks, so that their appends share a commit.
            _ => (0..self.random.u8(1..3)).for_each(|_| self.judge()),
        }
        self.simulation.advance(1);
        self.collect()?;
        if self.simulation.disk.volume().is_crashed || one_in(&mut self.random, 40) {
            let cuts_power = self.random.bool();
            return self.restart(cuts_power);
        }
        self.simulation.disk.volume().heal();
        Ok(())
    }

    fn restart(&mut self, cuts_power: bool) -> Checked {
        let rules = self.rules();
        let simulation = &mut self.simulation;
        simulation.note(if cuts_power { "power cut" } else { "kill" });
        simulation.end_process();
        self.running.clear();
        if cuts_power {
            simulation
                .disk
                .volume()
                .cut_power(self.random.u64(..1 << 32));
        }
        simulation.time.restart();
        let server = Server::start_with(
            &simulation.disk,
            &simulation.plan,
            self.guards.clone(),
            rules,
        );
        simulation.server = Some(server.or_else(|it| violation("the server does not start", it))?);
        Ok(())
    }

    /// Returns rules whose backend accepts creations, and leaves appends to [`CheckedRun::judge`].
    fn rules(&self) -> WriteRules {
        let (mut rules, questions) = (WriteRules::default(), Arc::clone(&self.questions));
        rules.add_authors("*").unwrap();
        rules.add_check("*", "http://127.0.0.1/", SECRET).unwrap();
        let backend = service_fn(move |request: Request| {
            let questions = Arc::clone(&questions);
            async move {
                let json: Value =
                    serde_json::from_slice(&to_bytes(request.into_body(), 9999).await?)?;
                if json["action"] == "create" {
                    return Ok(r#"{"verdicts":[{"ok":true}]}"#.into_response());
                }
                let (answer, answered) = oneshot::channel();
                lock(&questions).push(Question { json, answer });
                Ok(answered.await?)
            }
        });
        Arc::get_mut(&mut rules.checks[0].1).unwrap().transport = BoxCloneSyncService::new(backend);
        rules
    }

    /// Sends a random sender's next messages, or a delayed duplicate of earlier ones.
    fn send(&mut self) {
        let sender = self.random.usize(..SENDERS);
        let Sender { next, refused } = &self.senders[sender];
        let first = next.saturating_sub(pick(&mut self.random, &[0, 0, 0, 1, 2]));
        let (mut numbers, value) = (first..first + 1, json!((sender, first)).to_string());
        let call = match sender / STREAMS {
            0 => {
                let epoch_start = refused.range(..first).last().map_or(0, |it| it + 1);
                (call("POST", "stream", sender, "").body(value))
                    .header("producer-id", Some("p"))
                    .header("producer-epoch", Some(refused.range(..first).count()))
                    .header("producer-seq", Some(first - epoch_start))
            }
            1 => {
                let producer = json!({ "id": "cA==", "sequence": first });
                let record =
                    json!({ "value": BASE64_STANDARD.encode(value), "producer": producer });
                call("POST", "records", sender, "").body(record.to_string())
            }
            _ => {
                numbers.end += self.random.u64(..3);
                let frames = numbers.clone().flat_map(|it| frame((sender, it)));
                call("POST", "producers/cA", sender, "").bytes(frames.collect())
            }
        };
        self.simulation
            .note(format_args!("{sender} sends {numbers:?}"));
        self.running
            .push((sender, numbers, self.simulation.server().begin(&call)));
    }

    /// Answers a random pending check as the backend.
    fn judge(&mut self) {
        let mut questions = lock(&self.questions);
        questions.retain(|it| !it.answer.is_closed());
        let Some(at) = self.random.choice(0..questions.len()) else {
            return;
        };
        let Question { json, answer } = questions.remove(at);
        drop(questions);
        let batches = json["batches"].as_array().unwrap().iter();
        let messages = Vec::from_iter(batches.map(|it| message_of(&it[0])));
        let response = match self.random.u8(..15) {
            0 => return,
            1 => (StatusCode::BAD_GATEWAY, r#"{"verdicts":[{"ok":true}]}"#).into_response(),
            2 => r#"{"verdicts":[]}"#.into_response(),
            _ => self.verdicts(&messages).to_string().into_response(),
        };
        let _ = answer.send(response);
    }

    fn verdicts(&mut self, messages: &[Message]) -> Value {
        let head = one_in(&mut self.random, 3).then(|| call("HEAD", "stream", messages[0].0, ""));
        let end = head.and_then(|it| self.simulation.ask(&it).number("stream-next-offset"));
        let end = end.map(|it| it.saturating_sub(self.random.usize(..2)));
        let oks = Vec::from_iter(messages.iter().map(|_| !one_in(&mut self.random, 3)));
        for (at, &message) in messages.iter().enumerate() {
            if !oks[at] {
                self.objected.insert(message);
                break;
            }
            self.accepted
                .entry(message)
                .or_default()
                .push(end.map(|it| it + at));
        }
        self.simulation.note(format_args!(
            "the backend says {oks:?} to {messages:?} at {end:?}"
        ));
        let verdict = |(ok, it): (_, &Message)| json!({ "ok": ok, "reason": it.1.to_string() });
        json!({ "verdicts": Vec::from_iter(oks.iter().zip(messages).map(verdict)), "end": end })
    }

    fn collect(&mut self) -> Checked {
        for (sender, numbers, request) in
            Vec::from_iter(self.running.extract_if(.., |it| it.2.is_finished()))
        {
            let answer = self.simulation.server().finish(request);
            self.simulation
                .note(format_args!("{sender} gets for {numbers:?}: {answer}"));
            self.learn(sender, numbers, &answer)?;
        }
        Ok(())
    }

    fn learn(&mut self, sender: usize, numbers: Range<u64>, answer: &Answer) -> Checked {
        let Sender { next, refused } = &mut self.senders[sender];
        let is_stored = |it: u64| it < *next && !refused.contains(&it);
        match (
            answer.status,
            answer.json()["reason"].as_str().map(str::parse),
        ) {
            (200 | 204, _) => *next = numbers.end.max(*next),
            (400, _) if numbers.clone().all(is_stored) => {
                return violation("a stored record is reported as refused", answer);
            }
            (400, Some(Ok(number))) if self.objected.contains(&(sender, number)) => {
                refused.insert(number);
                *next = (number + 1).max(*next);
            }
            // A delayed duplicate may be rejected, because the sender has moved past it.
            (403 | 409, _) if numbers.end <= *next => {}
            (500..600, _) if answer.kind() != "bug" => {}
            _ => return violation("an answer has no cause", answer),
        }
        Ok(())
    }

    fn audit(&self, stream: usize) -> Checked {
        let read = call("GET", "records", stream, "?from=0").header("accept", Some(LINES));
        let (answer, mut stored) = (self.simulation.ask(&read), BTreeSet::new());
        for line in answer.body.lines() {
            let record: Value = serde_json::from_str(line).unwrap();
            // A failed write can leave a gap.
            let offset = &record["offset"];
            let message @ (sender, number) = message_of(&record);
            let mut allowed = self.accepted.get(&message).into_iter().flatten();
            let rule = match () {
                () if self.senders[sender].refused.contains(&number) => {
                    "a refused record is stored"
                }
                () if !allowed.any(|it| it.is_none_or(|it| *offset == it)) => {
                    "no verdict allows a record"
                }
                () if record["user"] != format!("user {sender}") => "a record lacks its author",
                () if !stored.insert(message) => "a record is stored twice",
                () => continue,
            };
            return violation(rule, format_args!("{message:?} at {offset}"));
        }
        for (sender, it) in self
            .senders
            .iter()
            .enumerate()
            .skip(stream)
            .step_by(STREAMS)
        {
            let is_lost =
                |number: &u64| !it.refused.contains(number) && !stored.contains(&(sender, *number));
            if let Some(number) = (0..it.next).find(is_lost) {
                return violation("a record is lost", format_args!("{:?}", (sender, number)));
            }
        }
        Ok(())
    }
}

/// Returns a sender's request to its stream, with its user's token.
fn call(method: &'static str, route: &str, sender: usize, query: &str) -> Call {
    let claims =
        json!({ "iss": "i", "aud": "a", "sub": format!("user {sender}"), "exp": 1_u64 << 33 });
    let parts = [json!({ "alg": "HS256" }), claims];
    let signed = parts
        .map(|it| BASE64_URL_SAFE_NO_PAD.encode(it.to_string()))
        .join(".");
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let signature = BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes()));
    Call::new(method, format!("/v1/{route}/s{}{query}", sender % STREAMS))
        .header(
            "authorization",
            Some(format!("Bearer {signed}.{signature}")),
        )
        .header("content-type", Some("text/plain"))
}

fn frame(message: Message) -> Vec<u8> {
    let (value, sequencer) = (
        json!(message).to_string(),
        Sequencer::new(Options::new().clock(Clock::NONE)),
    );
    let encoded = sequencer.encode(
        &[NewRecord::new(&value)],
        AppendOptions::new(),
        Offset(message.1),
        0,
    );
    encoded.unwrap().1.as_bytes().to_vec()
}

fn message_of(record: &Value) -> Message {
    let value = record["value"]
        .as_str()
        .unwrap_or_else(|| panic!("{record}"));
    serde_json::from_slice(&BASE64_STANDARD.decode(value).unwrap()).unwrap()
}

#[test]
fn a_refused_record_is_never_stored_and_a_stored_one_never_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, SECRET).unwrap();
    let rights = Rights {
        admin: vec!["*".to_owned()],
        ..Rights::default()
    };
    let provider = IdentityProvider::new(
        ProviderKeys::SecretFile(file.path().into()),
        "i",
        "a",
        &rights,
    );
    let guards = Guards {
        tokens: Some(Arc::new(Tokens::of_provider(provider.unwrap()))),
        hosts: Vec::new(),
        loopback: None,
    };
    let first = proglog_seeds::first();
    let runs = step_count().div_ceil(4 * STEPS_PER_RUN);
    let (mut reported, mut refused) = (0, 0);
    for seed in first..first + runs {
        let mut run = CheckedRun::new(seed, guards.clone());
        let outcome = run.execute();
        run.simulation.end_process();
        if let Err(violation) = outcome {
            let trace = run.simulation.trace.take().unwrap().join("\n  ");
            panic!("PROGLOG_SEED={seed}:\n  {trace}\n{violation:?}");
        }
        reported += run.senders.iter().map(|it| it.next).sum::<u64>();
        refused += run
            .senders
            .iter()
            .map(|it| it.refused.len() as u64)
            .sum::<u64>();
    }
    assert!(
        refused >= runs && reported - refused >= runs,
        "{refused} of {reported} were refused"
    );
}
